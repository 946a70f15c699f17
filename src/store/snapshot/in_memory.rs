//! Writes and loads a snapshot as the server does, but in memory and on one thread. For tests.

use std::io::Cursor;

use larder_base::time::Now;

use super::{BlockTally, MAGIC, Restore, Restored, SnapshotError, TimeShift, Trailer};
use crate::Store;

pub fn write(store: &Store, now: Now) -> Vec<u8> {
    write_with(store, now, |_| ())
}

/// Calls `between` after each step, with its number.
pub fn write_with(store: &Store, now: Now, mut between: impl FnMut(usize)) -> Vec<u8> {
    let snapshot = store.begin_snapshot(now);
    let mut walk = snapshot.walk();
    let mut step = 0;
    while walk.step(now).has_more() {
        between(step);
        step += 1;
    }
    let mut tally = BlockTally::default();
    tally.add(walk.ready());
    let mut file = [MAGIC, walk.ready()].concat();
    drop(walk);
    file.extend(snapshot.finish(&tally, now).1);
    file
}

pub fn read(store: &Store, file: &[u8], now: Now) -> Result<Restored, SnapshotError> {
    let input = &mut Cursor::new(file);
    let shift = TimeShift::new(&Trailer::find(input)?, now);
    store.begin_restore(&shift);
    let restore = Restore::new(store, &shift, now);
    restore.load(input, || Some(now))?;
    Ok(restore.finish(now))
}
