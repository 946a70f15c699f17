//! Deleting an item, emptying it, or marking it stale.

use larder_base::time::{Expiry, Now};

use crate::Store;
use crate::api::{Delete, DeleteStatus, HashedKey};
use crate::evict::retry::MayEvict;
use crate::item;
use crate::item::{ItemHeader, ItemSpec, State};
use crate::memory::arena::ItemHandle;
use crate::shard::{AllocError, FoundItem, Shard};
use crate::sizing::simulation::AccessKind;

impl Store {
    /// Deletes an item, empties it, or marks it stale.
    pub fn delete(&self, key: &HashedKey<'_>, delete: &Delete, now: Now) -> DeleteStatus {
        let number = self.shard_number(key.hash);
        self.with_memory(number, MayEvict::AnyItem, now, |shard, _| {
            let status = shard.delete(key, delete, now)?;
            if matches!(status, DeleteStatus::Deleted { .. }) && shard.sampling.includes(key.hash) {
                shard.record_sampled_access(key, AccessKind::Delete, now);
            }
            Ok(status)
        })
        .unwrap_or(DeleteStatus::NoMemory)
    }
}

impl Shard {
    pub(crate) fn delete(
        &mut self,
        key: &HashedKey<'_>,
        delete: &Delete,
        now: Now,
    ) -> Result<DeleteStatus, AllocError> {
        let hash = key.hash.0;
        let Ok(old) = self.find_or_reclaim(key, now) else {
            self.items.evidence_mut().remove_ghost(hash);
            if let Some(old) = self.find_in_grace(key.bytes, hash) {
                self.remove(hash, old);
            }
            return Ok(DeleteStatus::NotFound);
        };
        let chunk = self.items.chunk(old.handle);
        let cas = self.items.cas_of(&old.header, chunk);
        if delete.compare.is_some_and(|wanted| wanted != cas) {
            return Ok(DeleteStatus::Exists);
        }
        let size = self.items.logical_size(&old.header, chunk);
        let class = self.items.classes().class_of(size);
        if !delete.invalidate && !delete.drop_value {
            let value_size = old.header.plain_size(chunk);
            self.remove(hash, old);
            return Ok(DeleteStatus::Deleted { value_size, class });
        }
        let mut handle = old.handle;
        if delete.drop_value {
            handle = self.drop_value(key, delete, &old, cas, now)?;
        }
        if delete.invalidate {
            self.invalidate(key, delete, handle, now)?;
        }
        Ok(DeleteStatus::Kept { class })
    }

    /// Replaces an item with an empty one that has the same cas. The stale flag and the recache token are cleared.
    fn drop_value(
        &mut self,
        key: &HashedKey<'_>,
        delete: &Delete,
        old: &FoundItem,
        cas: u64,
        now: Now,
    ) -> Result<ItemHandle, AllocError> {
        let spec = ItemSpec {
            key_size: key.bytes.len(),
            value_size: 0,
            client_flags: delete.client_flags.unwrap_or(0),
            expiry: delete.touch.unwrap_or(Expiry::NEVER),
            with_expiry: !self.evicts() || delete.touch.is_some(),
            assigned_cas: Some(delete.assign_cas.filter(|cas| *cas != 0).unwrap_or(cas)),
            binary_key: old.header.has(State::BINARY_KEY),
        };
        self.store_over(&spec, key.bytes, key.hash.0, &[], now)
    }

    /// Marks an item stale and gives it a new cas. An item written by [`Self::drop_value`] already has the fields that
    /// this needs.
    fn invalidate(
        &mut self,
        key: &HashedKey<'_>,
        delete: &Delete,
        handle: ItemHandle,
        now: Now,
    ) -> Result<(), AllocError> {
        let chunk = self.items.chunk(handle);
        let mut spec = ItemHeader::read(chunk).spec(chunk);
        spec.assigned_cas = delete.assign_cas.filter(|cas| *cas != 0);
        if let Some(expiry) = delete.touch {
            spec.set_expiry(expiry);
        }
        let handle = self.set_fields(handle, key.hash.0, &spec, now)?;
        self.restamp(handle);
        let chunk = self.items.header_mut(handle);
        item::set_state(chunk, State::STALE, true);
        item::set_state(chunk, State::TOKEN_SENT, false);
        Ok(())
    }
}
