//! Replay protection: a sliding window of each sender's datagram counters.

use weft_api::Boot;

const WORDS: usize = 16;
/// How far behind the newest counter a datagram may arrive.
const WIDTH: u64 = WORDS as u64 * 64;

/// The datagram counters recently received from one peer. The window is reset when the peer
/// restarts.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Window {
    boot: Boot,
    /// One above the greatest counter received, or 0 if no datagram has been received.
    top: u64,
    seen: [u64; WORDS],
}

impl Window {
    /// Records a counter. Returns false if it was seen before or is older than the window.
    pub(crate) fn take(&mut self, boot: Boot, counter: u64) -> bool {
        if self.boot != boot {
            *self = Self { boot, ..Self::default() };
        }
        let Some(above) = counter.checked_add(1) else { return false };
        let (word, bit) = Self::place(counter);
        if above > self.top {
            let from = self.top.max(above.saturating_sub(WIDTH));
            for passed in from..above {
                let (word, bit) = Self::place(passed);
                self.seen[word] &= !bit;
            }
            self.top = above;
        } else if self.top - above >= WIDTH || self.seen[word] & bit != 0 {
            return false;
        }
        self.seen[word] |= bit;
        true
    }

    fn place(counter: u64) -> (usize, u64) {
        let slot = counter % WIDTH;
        (usize::try_from(slot / 64).unwrap_or(0), 1 << (slot % 64))
    }
}

#[cfg(test)]
mod tests {

    use proptest::prelude::*;
    use weft_collections::SortedSet;

    use super::*;

    const BOOT: Boot = Boot { counter: 1, nonce: 1 };

    #[test]
    fn a_datagram_is_accepted_once_in_any_order() {
        let mut window = Window::default();
        for counter in [0, 5, 3, 4, 1, 2, 1000] {
            assert!(window.take(BOOT, counter), "{counter}");
            assert!(!window.take(BOOT, counter), "{counter} again");
        }
    }

    #[test]
    fn a_counter_older_than_the_window_is_refused() {
        let mut window = Window::default();
        assert!(window.take(BOOT, WIDTH + 10));
        assert!(!window.take(BOOT, 10));
        assert!(window.take(BOOT, 11));
    }

    #[test]
    fn another_boot_starts_afresh() {
        let mut window = Window::default();
        assert!(window.take(BOOT, 7));
        assert!(window.take(Boot { counter: 2, nonce: 1 }, 7));
    }

    #[test]
    fn the_greatest_counter_does_not_overflow() {
        let mut window = Window::default();
        assert!(!window.take(BOOT, u64::MAX));
        assert!(window.take(BOOT, u64::MAX - 1));
    }

    proptest! {
        #[test]
        fn no_counter_is_accepted_twice(counters in prop::collection::vec(0_u64..4000, 0..500)) {
            let mut window = Window::default();
            let mut taken = SortedSet::new();
            for counter in counters {
                if window.take(BOOT, counter) {
                    prop_assert!(taken.insert(counter));
                } else {
                    let newest = taken.last().copied().unwrap_or(0);
                    prop_assert!(taken.contains(&counter) || newest - counter >= WIDTH);
                }
            }
        }
    }
}
