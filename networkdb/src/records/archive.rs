//! The format of the archive: pages of sorted entries that replace old removal markers (ADR 74).

use weft_api::{NetworkId, Vni};
use xxhash_rust::xxh3::xxh3_64;

use super::{Join, JoinError, Joined};

const NETWORK_PAGES: u64 = 1024;
const NETWORK_ENTRY: usize = 20;
const RECORD_ENTRY: usize = 16;

/// A page's key (subject), and one entry of that page.
pub(crate) type Item = (Vec<u8>, Vec<u8>);

/// Returns the key of the page that lists a deleted network.
pub(crate) fn network_page(network: NetworkId) -> [u8; 2] {
    ((xxh3_64(network.as_bytes()) % NETWORK_PAGES) as u16).to_be_bytes()
}

/// Returns the entries for a deleted network: one for each VNI, or one with 0 if none is known.
pub(crate) fn network_items(network: NetworkId, vnis: &[[u8; 4]]) -> Vec<Item> {
    let vnis = if vnis.is_empty() { &[[0; 4]] } else { vnis };
    let entry = |vni: &[u8; 4]| [&network.as_bytes()[..], vni].concat();
    vnis.iter().map(|vni| (network_page(network).to_vec(), entry(vni))).collect()
}

/// Lists the deleted networks of a page, once for each of their VNIs.
pub fn networks(page: &[u8]) -> impl Iterator<Item = (NetworkId, Option<Vni>)> {
    page.as_chunks::<NETWORK_ENTRY>().0.iter().map(|[id @ .., a, b, c, d]| {
        let vni = u32::from_be_bytes([*a, *b, *c, *d]);
        (NetworkId::from_bytes(*id), Vni::new(vni).ok().filter(|_| vni != 0))
    })
}

/// Returns whether a page lists a network with all these VNIs.
pub(crate) fn has_network(page: &[u8], network: NetworkId, vnis: &[[u8; 4]]) -> bool {
    let has = |prefix: &[u8]| find::<NETWORK_ENTRY>(page, prefix).is_some();
    has(network.as_bytes()) && vnis.iter().all(|vni| has(&[&network.as_bytes()[..], vni].concat()))
}

/// Returns the key of the page that lists a network's record, given the hash of the record's key.
pub(crate) fn record_page(network: NetworkId, key: u64) -> Vec<u8> {
    [&network.as_bytes()[..], &[key as u8]].concat()
}

/// Returns the entry for a record that was removed with this version.
pub(crate) fn record_item(network: NetworkId, key: u64, version: u64) -> Item {
    (record_page(network, key), [key.to_be_bytes(), version.to_be_bytes()].concat())
}

/// Returns the version of a record's latest removal in a page.
pub(crate) fn removed_version(page: &[u8], key: u64) -> Option<u64> {
    let entry = find::<RECORD_ENTRY>(page, &key.to_be_bytes())?;
    entry.last_chunk().copied().map(u64::from_be_bytes)
}

fn find<'a, const N: usize>(page: &'a [u8], prefix: &[u8]) -> Option<&'a [u8; N]> {
    let entries = page.as_chunks::<N>().0;
    entries.get(entries.binary_search_by(|entry| entry[..prefix.len()].cmp(prefix)).ok()?)
}

/// Merges two versions of a page. Of the entries with one key, the greatest remains.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PageJoin {
    Networks,
    Records,
}

impl Join for PageJoin {
    fn join(&self, current: Option<&[u8]>, incoming: &[u8]) -> Result<Joined, JoinError> {
        let (size, key) = match self {
            Self::Networks => (NETWORK_ENTRY, NETWORK_ENTRY),
            Self::Records => (RECORD_ENTRY, size_of::<u64>()),
        };
        if incoming.is_empty() || !incoming.len().is_multiple_of(size) {
            return Err(JoinError(format!("archive page of {} bytes", incoming.len())));
        }
        let known = current.unwrap_or_default();
        if known == incoming {
            return Ok(Joined::Unchanged);
        }
        let mut entries: Vec<&[u8]> =
            known.chunks_exact(size).chain(incoming.chunks_exact(size)).collect();
        entries.sort();
        entries.reverse();
        entries.dedup_by_key(|entry| &entry[..key]);
        entries.reverse();
        let page = entries.concat();
        Ok(if page == known { Joined::Unchanged } else { Joined::Changed(page) })
    }

    fn network(&self, subject: &[u8]) -> Option<NetworkId> {
        let id = subject.first_chunk().filter(|_| matches!(self, Self::Records));
        id.copied().map(NetworkId::from_bytes)
    }

    fn parts(&self, network: NetworkId) -> Option<Vec<u8>> {
        matches!(self, Self::Records).then(|| network.as_bytes().to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NETWORK: NetworkId = NetworkId::from_bytes([7; 16]);

    fn merged(join: PageJoin, entries: &[&Vec<u8>]) -> Vec<u8> {
        let mut page: Option<Vec<u8>> = None;
        for entry in entries {
            if let Joined::Changed(new) = join.join(page.as_deref(), entry).unwrap() {
                page = Some(new);
            }
        }
        page.unwrap()
    }

    #[test]
    fn the_latest_removal_of_each_record_remains_in_any_order() {
        let [a, b, c] = [(1, 5), (1, 300), (2, 4)].map(|(k, v)| record_item(NETWORK, k, v).1);
        for order in [[&a, &b, &c], [&c, &b, &a], [&b, &a, &c], [&c, &a, &b]] {
            let page = merged(PageJoin::Records, &order);
            assert_eq!(page, [&b[..], &c].concat());
            assert_eq!([1, 2, 3].map(|k| removed_version(&page, k)), [Some(300), Some(4), None]);
        }
        assert!(PageJoin::Records.join(None, &a[1..]).is_err());
        assert!(PageJoin::Networks.join(None, &[]).is_err());
    }

    #[test]
    fn a_network_keeps_all_its_vnis() {
        let (one, other) = ([0, 0, 16, 1], [0, 0, 16, 2]);
        let items = network_items(NETWORK, &[other, one]);
        let page = merged(PageJoin::Networks, &[&items[0].1, &items[1].1, &items[0].1]);
        let vnis: Vec<_> = networks(&page).map(|(_, vni)| vni.map(Vni::get)).collect();
        assert_eq!(vnis, [Some(4097), Some(4098)]);
        assert!(has_network(&page, NETWORK, &[one, other]) && has_network(&page, NETWORK, &[]));
        assert!(!has_network(&page, NETWORK, &[[0, 0, 16, 3]]));
        assert!(!has_network(&page, NetworkId::from_bytes([8; 16]), &[]));
    }

    #[test]
    fn the_stored_form_never_changes() {
        let (page, entry) = record_item(NETWORK, 0x0102, 3);
        assert_eq!(page, [&[7; 16][..], &[2]].concat());
        assert_eq!(entry, [0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 0, 0, 0, 3]);
        let entry = [&[7; 16][..], &[0; 4]].concat();
        assert_eq!(network_items(NETWORK, &[]), [(vec![2, 115], entry)]);
    }
}
