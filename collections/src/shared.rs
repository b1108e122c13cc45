//! A value that snapshots share.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

/// A value whose clones share its memory. Mutable access copies the value if a clone exists, so a
/// clone is an immutable snapshot.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Shared<T>(Arc<T>);

impl<T> Shared<T> {
    /// Returns whether neither value has had mutable access since one was cloned from the other.
    pub fn is_unchanged_since(&self, earlier: &Self) -> bool {
        Arc::ptr_eq(&self.0, &earlier.0)
    }
}

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> From<T> for Shared<T> {
    fn from(value: T) -> Self {
        Self(Arc::new(value))
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Clone> DerefMut for Shared<T> {
    fn deref_mut(&mut self) -> &mut T {
        Arc::make_mut(&mut self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clone_keeps_its_value_when_the_original_changes() {
        let mut original = Shared::from(vec![1]);
        let snapshot = original.clone();
        assert!(std::ptr::eq(&*original, &*snapshot));
        original.push(2);
        assert_eq!((&**original, &**snapshot), (&[1, 2][..], &[1][..]));
    }
}
