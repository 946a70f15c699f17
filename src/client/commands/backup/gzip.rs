//! Compresses with gzip on other threads. Each block becomes a gzip member of its own, and a reader joins them.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::thread::{Builder, JoinHandle};

use flate2::Compression;
use flate2::write::GzEncoder;

/// A fast level. The backup of a cache that is full of compressible values takes about its memory limit.
const LEVEL: u32 = 2;

const BLOCK_SIZE: usize = 1 << 20;

/// More threads would only wait for the one that fetches the items.
const THREAD_COUNT_MAX: usize = 3;

pub(super) struct GzipWriter<W: Write> {
    out: W,
    block: Vec<u8>,
    /// In the order of their blocks.
    members: VecDeque<JoinHandle<io::Result<Vec<u8>>>>,
}

impl<W: Write> GzipWriter<W> {
    pub(super) const fn new(out: W) -> Self {
        Self {
            out,
            block: Vec::new(),
            members: VecDeque::new(),
        }
    }

    pub(super) const fn get_mut(&mut self) -> &mut W {
        &mut self.out
    }

    /// Starts to compress the block, and writes members until at most `count_max` are left.
    fn end_block(&mut self, count_max: usize) -> io::Result<()> {
        let block = std::mem::replace(&mut self.block, Vec::with_capacity(BLOCK_SIZE));
        // After an error, the remaining members are dropped with this list, so that none is written behind a gap.
        let mut members = std::mem::take(&mut self.members);
        if !block.is_empty() {
            members.push_back(Builder::new().spawn(move || compress(&block))?);
        }
        for member in members.drain(..members.len().saturating_sub(count_max)) {
            let member = member.join().expect("compression does not panic")?;
            self.out.write_all(&member)?;
        }
        self.members = members;
        Ok(())
    }
}

fn compress(block: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::new(LEVEL));
    encoder.write_all(block)?;
    encoder.finish()
}

impl<W: Write> Write for GzipWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.block.len() == BLOCK_SIZE {
            self.end_block(THREAD_COUNT_MAX - 1)?;
        }
        let size = bytes.len().min(BLOCK_SIZE - self.block.len());
        self.block.extend_from_slice(&bytes[..size]);
        Ok(size)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.end_block(0)?;
        self.out.flush()
    }
}

impl<W: Write> Drop for GzipWriter<W> {
    /// A dump that has failed keeps its items for `--resume`.
    fn drop(&mut self) {
        let _ = self.flush();
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::bufread::MultiGzDecoder;

    use super::*;

    /// Each block differs from the others.
    fn blocks() -> Vec<u8> {
        let sizes = [BLOCK_SIZE; 2 * THREAD_COUNT_MAX].into_iter().chain([7]);
        let blocks = sizes.zip(0..).map(|(size, byte)| vec![byte; size]);
        blocks.collect::<Vec<_>>().concat()
    }

    fn decompress(bytes: &[u8]) -> Vec<u8> {
        let mut plain = Vec::new();
        MultiGzDecoder::new(bytes).read_to_end(&mut plain).unwrap();
        plain
    }

    #[test]
    fn all_blocks_are_written_in_order_even_without_a_flush() {
        let plain = blocks();
        let mut compressed = Vec::new();
        GzipWriter::new(&mut compressed).write_all(&plain).unwrap();
        assert!(decompress(&compressed) == plain);
    }

    /// Refuses its second write, as a disk that is full for a moment.
    struct Unreliable(Vec<Vec<u8>>);

    impl Write for Unreliable {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if self.0.len() == 1 {
                self.0.push(Vec::new());
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.0.push(bytes.to_vec());
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn nothing_is_written_behind_a_gap() {
        let plain = blocks();
        let mut out = Unreliable(Vec::new());
        assert!(GzipWriter::new(&mut out).write_all(&plain).is_err());
        assert!(decompress(&out.0.concat()) == plain[..BLOCK_SIZE]);
    }
}
