//! Tests of the page pool.

use super::*;
use crate::memory::arena::shard_memories;

/// A pool whose limit includes page 0, and one shard in each of its arenas.
fn pool(arena_shift: u32, limit: u32) -> (Pool, Vec<ShardMemory>) {
    let geometry = Geometry {
        page_shift: 16,
        grain_shift: 2,
        page_count: 1000,
        arena_shift,
    };
    let reserve = |number| Arc::new(Arena::reserve(number, geometry, false).unwrap());
    let arenas: Vec<_> = (0..geometry.arena_count()).map(reserve).collect();
    let shards = shard_memories(&arenas, 1 << arena_shift);
    (Pool::new(&arenas, limit, shards.len()), shards)
}

#[test]
fn an_exhausted_pool_answers_without_its_lock() {
    let (pool, mut shards) = pool(0, 11);
    let memory = &mut shards[0];
    assert_eq!(pool.take_batch(memory, 4).len(), 4);
    let pages = pool.take_batch(memory, usize::MAX);
    assert_eq!(pages.len(), 6);
    // Each of the following calls would deadlock if it took the lock.
    let guard = pool.lock();
    assert_eq!(pool.take(memory), None);
    assert!(pool.take_batch(memory, 2).is_empty());
    assert!(pool.is_short() && pool.is_nearly_full());
    assert_eq!(pool.state().lent, 10);
    drop(guard);
    pool.give_batch(memory, &pages);
    let expected = PoolState {
        lent: 4,
        warm: 6,
        limit: 10,
    };
    assert_eq!(pool.state(), expected);
    assert!(pool.take(memory).is_some());
}

#[test]
fn a_page_that_is_being_prefaulted_does_not_extend_the_used_range() {
    let (pool, mut shards) = pool(0, 32);
    let memory = &mut shards[0];
    assert!(pool.reserve_ahead(1).is_some());
    let pages = pool.take_batch(memory, usize::MAX);
    assert_eq!(pages.iter().max(), Some(&PageId::new(31)));
}

#[test]
fn repeated_changes_of_the_limit_reuse_addresses() {
    let (pool, _) = pool(0, 100);
    for _ in 0..50 {
        pool.set_limit(100);
        while pool.warm_up(100, 8).has_more() {}
        pool.set_limit(10);
        while pool.discard_some(8).has_more() {}
    }
    assert!(pool.lock().fresh(0) <= PageId::new(101));
}

fn take_all(pool: &Pool, memory: &mut ShardMemory) -> Vec<PageId> {
    std::iter::from_fn(|| pool.take(memory)).collect()
}

#[test]
fn free_memory_migrates_within_the_limit_and_the_last_of_it_only_on_request() {
    let (pool, mut shards) = pool(1, 641);
    let pages = take_all(&pool, &mut shards[0]);
    assert_eq!(pages.len(), 640);
    pool.give_batch(&mut shards[0], &pages);

    assert_eq!(pool.take_batch(&mut shards[1], 30).len(), 30);
    assert_eq!(take_all(&pool, &mut shards[1]).len(), 600);
    let locked = pool.lock();
    assert_eq!(locked.resident(), 640);
    assert_eq!(pool.take(&mut shards[1]), None);
    drop(locked);

    assert!(pool.take(&mut shards[0]).is_some());
    let stranded = std::iter::from_fn(|| pool.take_stranded(&mut shards[1]));
    assert_eq!(stranded.count(), 9);
    assert_eq!(pool.lock().resident(), 640);
}

#[test]
fn a_page_for_an_arena_without_addresses_returns_to_the_pool() {
    let (pool, mut shards) = pool(1, 1001);
    assert_eq!(take_all(&pool, &mut shards[0]).len(), 999);
    let page = pool.take(&mut shards[1]).unwrap();
    let sent = pool.send(&mut shards[1], page);
    assert_eq!(pool.receive(&mut shards[0], sent), None);
    assert_eq!(take_all(&pool, &mut shards[1]), [page]);
}

#[test]
fn walks_visit_the_pages_of_every_arena() {
    let (pool, mut shards) = pool(2, 100);
    let mut lent = Vec::new();
    for shard in [0, 0, 2, 3, 3] {
        let page = pool.take(&mut shards[shard]).unwrap();
        shards[shard].split_page(page, ChunkClassId::FIRST, 96);
        lent.push((page, shard));
    }
    assert_eq!(pool.some_data_pages(|_| 0), lent);
    let first = pool.next_data_page(ArenaPage::default());
    let walk = std::iter::successors(first, |(visited, _)| pool.next_data_page(*visited));
    assert!(walk.map(|(visited, shard)| (visited.page, shard)).eq(lent));
}
