//! A table of fixed size that finds the most frequent keys, hosts or users, with the Space-Saving algorithm.
//!
//! A name that has more than one in `SIZE` of the total count is always in the table. Counts are exact until the table
//! is full, and lower bounds afterwards, so nobody is blamed for what others did.

use std::borrow::Borrow;

#[derive(Clone, Debug)]
pub(crate) struct Entry<N, D> {
    pub(crate) name: N,
    pub(crate) count: u64,
    /// The most that the name can have had before it entered the table.
    uncounted: u64,
    pub(crate) details: D,
}

#[derive(Clone, Debug)]
pub(crate) struct TopK<N, D, const SIZE: usize>(Vec<Entry<N, D>>);

impl<N, D, const SIZE: usize> Default for TopK<N, D, SIZE> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<N: Ord, D: Default, const SIZE: usize> TopK<N, D, SIZE> {
    /// Adds to the count of a name, and returns its details.
    pub(crate) fn add<Q>(&mut self, name: &Q, count: u64) -> &mut D
    where
        Q: PartialEq + ToOwned<Owned = N> + ?Sized,
        N: Borrow<Q>,
    {
        let found = self.0.iter().position(|entry| entry.name.borrow() == name);
        let index = found.unwrap_or_else(|| self.insert(name.to_owned()));
        self.0[index].count += count;
        &mut self.0[index].details
    }

    fn insert(&mut self, name: N) -> usize {
        let mut uncounted = 0;
        let bounds = self.0.iter().map(|entry| entry.count + entry.uncounted);
        if self.0.len() == SIZE
            && let Some((bound, index)) = bounds.zip(0..).min()
        {
            uncounted = bound;
            self.0.swap_remove(index);
        }
        // There are thousands of tables, and most have a single name.
        self.0.reserve_exact(1);
        self.0.push(Entry {
            name,
            count: 0,
            uncounted,
            details: D::default(),
        });
        self.0.len() - 1
    }

    pub(crate) fn entries(&self) -> &[Entry<N, D>] {
        &self.0
    }

    pub(crate) fn top(&self) -> Option<&Entry<N, D>> {
        self.0.iter().max_by_key(|entry| (entry.count, &entry.name))
    }
}

impl<N: Clone + Ord, const SIZE: usize> TopK<N, (), SIZE> {
    pub(crate) fn merge(&mut self, other: &Self) {
        for entry in &other.0 {
            self.add(&entry.name, entry.count);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frequent_name_enters_a_full_table_and_stays_among_rare_ones() {
        let mut table = TopK::<u32, (), 6>::default();
        for early in 1..=6 {
            table.add(&early, 2);
        }
        for rare in 100..1100 {
            table.add(&0, 1);
            table.add(&rare, 1);
        }
        assert_eq!(table.entries().len(), 6);
        assert_eq!(
            table.top().map(|top| (top.name, top.count)),
            Some((0, 1000))
        );
    }
}
