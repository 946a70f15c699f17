//! Converts items between their plain and their compressed form.
//!
//! * `background.rs`: chooses the cold items to compress.
//! * `popular.rs`: chooses the values to decompress, because they are read often.
//! * `skip.rs`: marks those values, so that they are not compressed again.
//! * `items.rs`: accepts and counts compressed items. A set compresses its own value, see `ops/put.rs`.
//! * `small.rs`: compresses small values that are already stored.
//! * `large/`: converts and reads large values.
//! * `source.rs`: finds an item again once its value is converted.
//! * `backoff.rs`: avoids most attempts on large values that do not shrink.

pub(crate) mod background;
pub(super) mod backoff;
mod items;
pub(crate) mod large;
pub(super) mod popular;
pub(super) mod skip;
pub(crate) mod small;
mod source;
