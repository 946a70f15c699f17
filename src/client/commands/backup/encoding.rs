//! Writes an archive either as it is or compressed with gzip.

use std::io::{self, BufWriter, Write};

use flate2::Compression;
use flate2::write::GzEncoder;

/// A fast level. The backup of a cache that is full of compressible values takes about half of its memory limit.
const GZIP_LEVEL: u32 = 3;

/// Size of the output buffer, in bytes.
const BUFFER_SIZE: usize = 256 << 10;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum ArchiveFormat {
    Plain,
    Gzip,
}

/// A buffered writer of an archive.
pub(super) enum ArchiveEncoder<W: Write> {
    Plain(BufWriter<W>),
    Gzip(BufWriter<GzEncoder<W>>),
}

impl<W: Write> ArchiveEncoder<W> {
    pub(super) fn new(out: W, format: ArchiveFormat) -> Self {
        match format {
            ArchiveFormat::Plain => Self::Plain(BufWriter::with_capacity(BUFFER_SIZE, out)),
            ArchiveFormat::Gzip => {
                let encoder = GzEncoder::new(out, Compression::new(GZIP_LEVEL));
                Self::Gzip(BufWriter::with_capacity(BUFFER_SIZE, encoder))
            }
        }
    }

    /// Writes all buffered bytes and the gzip trailer. Nothing may be written afterwards.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        self.flush()?;
        if let Self::Gzip(out) = self {
            let encoder = out.get_mut();
            encoder.try_finish()?;
            encoder.get_mut().flush()?;
        }
        Ok(())
    }
}

impl<W: Write> Write for ArchiveEncoder<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(out) => out.write(bytes),
            Self::Gzip(out) => out.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(out) => out.flush(),
            Self::Gzip(out) => out.flush(),
        }
    }
}
