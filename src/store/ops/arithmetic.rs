//! Increment and decrement.

use larder_base::limits::COPY_SIZE_MAX;
use larder_base::time::Now;

use crate::api::{Arithmetic, ArithmeticError, Counted, HashedKey};
use crate::evict::retry::MayEvict;
use crate::item;
use crate::item::{Flag, ItemHeader, State};
use crate::memory::arena::ItemHandle;
use crate::shard::{AllocError, FoundItem, Items, Shard};
use crate::{Store, value_size};

/// Digits of the largest 64-bit number.
const DIGITS_MAX: usize = 20;

impl Store {
    pub fn arithmetic(
        &self,
        key: &HashedKey<'_>,
        request: &Arithmetic,
        now: Now,
    ) -> Result<Counted, ArithmeticError> {
        let number = self.shard_number(key.hash);
        self.with_memory(number, MayEvict::AnyItem, now, |shard, _| {
            shard.arithmetic(key, request, now)
        })
        .unwrap_or(Err(ArithmeticError::NoMemory))
    }
}

impl Shard {
    pub(crate) fn arithmetic(
        &mut self,
        key: &HashedKey<'_>,
        request: &Arithmetic,
        now: Now,
    ) -> Result<Result<Counted, ArithmeticError>, AllocError> {
        let Ok(old) = self.find_or_reclaim(key, now) else {
            let Some((expiry, initial)) = request.vivify else {
                return Ok(Err(ArithmeticError::NotFound));
            };
            let mut digits = itoa::Buffer::new();
            let text = digits.format(initial).as_bytes();
            let handle = self.create(key, expiry, request.assign_cas, text, now)?;
            return Ok(Ok(self.items.arithmetic_reply(handle, initial, true)));
        };
        let chunk = self.items.chunk(old.handle);
        let cas = self.items.cas_of(&old.header, chunk);
        let compare = request.compare.filter(|wanted| *wanted != 0);
        if compare.is_some_and(|wanted| wanted != cas) {
            return Ok(Err(ArithmeticError::Exists));
        }
        if old.header.has(State::ON_FLASH) {
            // Before this request runs, `RequestContext::await_flash` moves the value from flash back into memory. If
            // the value is still on flash, there was no memory for it.
            return Ok(Err(ArithmeticError::NoMemory));
        }
        let Some(number) = self.number_in(&old) else {
            return Ok(Err(ArithmeticError::NotANumber));
        };
        let value = if request.decrement {
            number.saturating_sub(request.delta)
        } else {
            number.wrapping_add(request.delta)
        };
        let handle = self.write_number(key, request, &old, value, now)?;
        Ok(Ok(self.items.arithmetic_reply(handle, value, false)))
    }

    /// The value of an item as a number. As in memcached, a very large value is not one, whatever pads it.
    fn number_in(&self, item: &FoundItem) -> Option<u64> {
        let chunk = self.items.chunk(item.handle);
        if item.header.is_plain() {
            parse_number(item.header.inline_value(chunk))
        } else if item.header.plain_size(chunk) as usize <= COPY_SIZE_MAX {
            let mut value = Vec::new();
            self.read_at(item.handle, &mut value);
            parse_number(&value)
        } else {
            None
        }
    }

    /// Overwrites the old value with a number, padded with spaces to the old length as in memcached. On an error,
    /// nothing has changed, so a retry does not apply the delta twice.
    fn write_number(
        &mut self,
        key: &HashedKey<'_>,
        request: &Arithmetic,
        old: &FoundItem,
        value: u64,
        now: Now,
    ) -> Result<ItemHandle, AllocError> {
        let mut digits = itoa::Buffer::new();
        let text = digits.format(value).as_bytes();
        let mut spec = old.header.spec(self.items.chunk(old.handle));
        spec.assigned_cas = request.assign_cas.filter(|cas| *cas != 0);
        if let Some(expiry) = request.touch {
            spec.set_expiry(expiry);
        }
        let size = old.header.plain_size(self.items.chunk(old.handle)) as usize;
        let fits = text.len() <= size;
        let handle = if fits && old.header.is_replaceable() && old.header.has_room_for(&spec) {
            self.restamp(old.handle);
            let chunk = self.items.chunk_mut(old.handle);
            old.header.set_fields(chunk, &spec);
            let at = old.header.value_at();
            chunk[at..at + text.len()].copy_from_slice(text);
            chunk[at + text.len()..at + size].fill(b' ');
            self.items.record_expiry(old.handle, spec.expiry);
            self.requeue(old.handle, now);
            old.handle
        } else {
            let mut padded = text.to_vec();
            padded.resize(text.len().max(size), b' ');
            spec.value_size = value_size(&padded);
            let handle = match self.items.classes().chunk_class_for(&spec) {
                Some(chunk_class) if self.fits_in_place(old, &spec, chunk_class, now) => {
                    self.overwrite(old, &spec, chunk_class, key.bytes, &padded, now);
                    old.handle
                }
                _ => self.store_over(&spec, key.bytes, key.hash.0, &padded, now)?,
            };
            let header = self.items.header_mut(handle);
            item::set_flag(header, Flag::FETCHED, old.header.is(Flag::FETCHED));
            if fits {
                item::copy_client_state(header, &old.header);
            }
            handle
        };
        self.items.promote(handle, now);
        Ok(handle)
    }
}

impl Items {
    fn arithmetic_reply(&self, handle: ItemHandle, value: u64, created: bool) -> Counted {
        let chunk = self.chunk(handle);
        let header = ItemHeader::read(chunk);
        let size = self.logical_size(&header, chunk);
        Counted {
            value,
            cas: self.cas_of(&header, chunk),
            expiry: header.expiry(chunk),
            client_flags: header.client_flags(chunk),
            class: self.classes().class_of(size),
            created,
        }
    }
}

/// Parses a number as memcached does: skips leading whitespace and a plus sign, and stops at the next whitespace or
/// NUL.
fn parse_number(value: &[u8]) -> Option<u64> {
    // Like `isspace` in C, this includes the vertical tab.
    let is_blank = |byte: &u8| byte.is_ascii_whitespace() || *byte == 0x0b;
    let begin = value.iter().position(|byte| !is_blank(byte))?;
    let text = &value[begin..];
    let text = text.strip_prefix(b"+").unwrap_or(text);
    let end = text.iter().position(|byte| is_blank(byte) || *byte == 0);
    let digits = &text[..end.unwrap_or(text.len())];
    let significant = digits.iter().skip_while(|digit| **digit == b'0').count();
    if digits.is_empty() || significant > DIGITS_MAX {
        return None;
    }
    digits.iter().try_fold(0_u64, |number, digit| {
        let digit = digit.is_ascii_digit().then(|| u64::from(digit - b'0'))?;
        number.checked_mul(10)?.checked_add(digit)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_read_as_memcached_reads_them() {
        assert_eq!(parse_number(b"0"), Some(0));
        assert_eq!(parse_number(b"9  "), Some(9));
        assert_eq!(parse_number(b"  +12 x"), Some(12));
        assert_eq!(parse_number(b"\x0b7\x0b"), Some(7));
        assert_eq!(parse_number(b"0000000000000000000000007"), Some(7));
        assert_eq!(parse_number(b"18446744073709551615"), Some(u64::MAX));
        assert_eq!(parse_number(b"18446744073709551616"), None);
        for text in [&b""[..], b" ", b"-1", b"x", b"1x", b"+"] {
            assert_eq!(parse_number(text), None, "{text:?}");
        }
    }
}
