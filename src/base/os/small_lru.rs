//! A cache of a few shared values, which evicts the least recently used.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

/// A thread-safe LRU cache of at most `CAPACITY` values, which are searched linearly. Each value
/// has its own lock, so a thread that fills a value blocks only the threads that need that value.
pub struct SmallLru<K, V, const CAPACITY: usize>(Mutex<VecDeque<(K, Arc<Mutex<V>>)>>);

impl<K, V, const CAPACITY: usize> Default for SmallLru<K, V, CAPACITY> {
    fn default() -> Self {
        SmallLru(Mutex::default())
    }
}

impl<K: PartialEq, V, const CAPACITY: usize> SmallLru<K, V, CAPACITY> {
    /// Returns the value for `key`, calling `create` if it is not cached, and marks it as just
    /// used.
    pub fn get_or_insert_with(&self, key: K, create: impl FnOnce(&K) -> V) -> Arc<Mutex<V>> {
        let mut entries = self.0.lock();
        let position = entries.iter().position(|(known, _)| *known == key);
        let value = match position.and_then(|position| entries.remove(position)) {
            Some((_, value)) => value,
            None => Arc::new(Mutex::new(create(&key))),
        };
        entries.push_front((key, value.clone()));
        entries.truncate(CAPACITY);
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_value_is_evicted() {
        let cache = SmallLru::<char, u32, 2>::default();
        let uses = ['a', 'b', 'a', 'c', 'a', 'b'].into_iter().zip(0..);
        let created_at = uses.map(|(key, time)| *cache.get_or_insert_with(key, |_| time).lock());
        assert_eq!(Vec::from_iter(created_at), [0, 1, 0, 3, 0, 5]);
    }
}
