//! Checks an LZ4 block without decompressing it, in a third of the time.
//!
//! A get panics on a damaged block, so one that comes from outside the process must pass this check before it is
//! stored.

/// The length of a match is at least this, and is encoded as the difference.
const MATCH_SIZE_MIN: usize = 4;

/// Whether `block` decompresses to `size` bytes with a dictionary of `dictionary_size` bytes.
pub(crate) fn is_valid_block(block: &[u8], size: usize, dictionary_size: usize) -> bool {
    window_size_after(block, dictionary_size) == Some(dictionary_size + size)
}

/// Adds up the bytes that matches can refer to: the dictionary and the output. `None` if one refers to anything else.
fn window_size_after(block: &[u8], mut window_size: usize) -> Option<usize> {
    let mut at = 0;
    loop {
        let token = *block.get(at)?;
        at += 1;
        let literal_count = read_length(block, &mut at, token >> 4)?;
        at += literal_count;
        window_size += literal_count;
        let Some(&[low, high]) = block.get(at..at + 2) else {
            // The last sequence has no match.
            return (at == block.len()).then_some(window_size);
        };
        at += 2;
        let distance = usize::from(u16::from_le_bytes([low, high]));
        if !(1..=window_size).contains(&distance) {
            return None;
        }
        window_size += MATCH_SIZE_MIN + read_length(block, &mut at, token & 0xf)?;
    }
}

/// Reads a length whose first four bits are in the token. If those are all set, bytes follow until one is not.
#[inline(always)]
fn read_length(block: &[u8], at: &mut usize, bits: u8) -> Option<usize> {
    let mut length = usize::from(bits);
    if bits == 0xf {
        loop {
            let byte = *block.get(*at)?;
            *at += 1;
            length += usize::from(byte);
            if byte != u8::MAX {
                break;
            }
        }
    }
    Some(length)
}

#[cfg(test)]
mod tests {
    use lz4_flex::block::{compress_with_dict, decompress_into_with_dict};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4000))]

        #[test]
        fn the_check_agrees_with_the_decoder(
            dictionary in vec(0..3_u8, 0..80),
            value in vec(0..3_u8, 1..600),
            changes in vec((any::<Index>(), any::<u8>()), 0..3),
        ) {
            let mut block = compress_with_dict(&value, &dictionary);
            assert!(is_valid_block(&block, value.len(), dictionary.len()));
            assert!(!is_valid_block(&block, value.len() + 1, dictionary.len()));
            assert!(!is_valid_block(&block[..block.len() - 1], value.len(), dictionary.len()));
            for (at, byte) in changes {
                *at.get_mut(&mut block) = byte;
            }
            if let Some(window_size) = window_size_after(&block, dictionary.len()) {
                let mut plain = vec![0; window_size - dictionary.len()];
                let size = decompress_into_with_dict(&block, &mut plain, &dictionary);
                assert_eq!(size.ok(), Some(plain.len()));
            }
        }
    }
}
