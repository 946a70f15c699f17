//! Follows the boundaries of the received TLS records, because rustls does not tell whether it holds part of one.

/// The type, the version, and the size of the body in two bytes.
const HEADER_SIZE: u8 = 5;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RecordCursor {
    /// Received bytes of the current record's header.
    header_size: u8,
    /// Missing bytes of its body, once the header is complete.
    missing_size: u16,
}

impl RecordCursor {
    pub(super) fn advance(&mut self, mut received: &[u8]) {
        while let Some((first, rest)) = received.split_first() {
            if self.header_size < HEADER_SIZE {
                self.header_size += 1;
                self.missing_size = (self.missing_size << 8) | u16::from(*first);
                received = rest;
            } else {
                let size = u16::try_from(received.len()).unwrap_or(u16::MAX);
                let size = size.min(self.missing_size);
                self.missing_size -= size;
                received = &received[size.into()..];
            }
            if self.header_size == HEADER_SIZE && self.missing_size == 0 {
                self.header_size = 0;
            }
        }
    }

    pub(super) const fn is_within_record(self) -> bool {
        self.header_size > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_end_at_the_same_places_however_they_arrive() {
        let mut bytes = Vec::new();
        let mut ends = Vec::new();
        for size in [1_u16, 0, 256, 16_640, 30] {
            bytes.extend([23, 3, 3]);
            bytes.extend(size.to_be_bytes());
            bytes.extend(vec![23; size.into()]);
            ends.push(bytes.len());
        }
        for read_size in [1, 2, 3, 11, 1448, 100_000] {
            let mut cursor = RecordCursor::default();
            let mut position = 0;
            for read in bytes.chunks(read_size) {
                cursor.advance(read);
                position += read.len();
                assert_eq!(cursor.is_within_record(), !ends.contains(&position));
            }
        }
    }
}
