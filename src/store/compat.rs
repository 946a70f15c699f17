//! Deprecated aliases for public items of the store, so that programs written against an earlier release still compile.

use larder_base::time::Now;

use super::Store;
use super::api::KeyHash;
use super::flash::{FlashPlace, ItemUse, PickRule};

#[deprecated(since = "0.5.0", note = "renamed to `FlashPlace`")]
pub type FlashRef = FlashPlace;

#[deprecated(since = "0.5.0", note = "renamed to `PickRule`")]
pub type FlashPolicy = PickRule;

#[deprecated(since = "0.5.0", note = "renamed to `ItemUse`")]
pub type FlashUse = ItemUse;

impl FlashPlace {
    #[deprecated(since = "0.5.0", note = "renamed to `number`")]
    pub fn place(&self) -> u64 {
        self.number()
    }
}

impl Store {
    #[deprecated(since = "0.5.0", note = "renamed to `flash_place`")]
    pub fn flash_ref(
        &self,
        key: &[u8],
        hash: KeyHash,
        keeps: bool,
        now: Now,
    ) -> Option<FlashPlace> {
        self.flash_place(key, hash, keeps, now)
    }
}
