//! A temporary file that is encrypted with a key that exists only in memory. Keys of items can be session IDs, and the
//! blocks of an unnamed file still reach the disk.

use std::fs::File;
use std::io::{self, BufRead, BufWriter, IntoInnerError, Read, Seek, Write};

use super::encrypted_parts::{PartDecryptor, PartEncryptor};
use crate::encryption::StorageSecret;

pub(super) struct ScratchWriter(BufWriter<EncryptedFile>);

struct EncryptedFile {
    file: File,
    parts: PartEncryptor,
}

impl Write for EncryptedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.parts.write(&self.file, bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl ScratchWriter {
    /// `file` must be empty.
    pub(super) fn new(file: File) -> io::Result<Self> {
        let parts = PartEncryptor::new(StorageSecret::random()?.new_cipher()?, Vec::new());
        Ok(Self(BufWriter::new(EncryptedFile { file, parts })))
    }

    pub(super) fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes)
    }

    pub(super) fn into_reader(self) -> io::Result<ScratchReader> {
        let EncryptedFile {
            mut file,
            mut parts,
        } = self.0.into_inner().map_err(IntoInnerError::into_error)?;
        parts.write_end(&file)?;
        file.rewind()?;
        let parts = parts.into_decryptor();
        Ok(ScratchReader { file, parts })
    }
}

pub(super) struct ScratchReader {
    file: File,
    parts: PartDecryptor,
}

impl ScratchReader {
    pub(super) fn rewind(&mut self) -> io::Result<()> {
        self.parts.rewind();
        self.file.rewind()
    }
}

impl BufRead for ScratchReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.parts.fill(&self.file)
    }

    fn consume(&mut self, size: usize) {
        self.parts.consume(size);
    }
}

impl Read for ScratchReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let size = self.fill_buf()?.read(out)?;
        self.consume(size);
        Ok(size)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn the_file_has_no_plain_text_and_can_be_read_twice() {
        let file = tempfile::tempfile().unwrap();
        let mut writer = ScratchWriter::new(file.try_clone().unwrap()).unwrap();
        for _ in 0..5000 {
            writer.write_all(b"session:1").unwrap();
        }
        let mut reader = writer.into_reader().unwrap();
        let mut stored = vec![0; 45_000];
        file.read_exact_at(&mut stored, 0).unwrap();
        assert_eq!(memchr::memmem::find(&stored, b"session"), None);
        for _ in 0..2 {
            assert_eq!(
                io::read_to_string(&mut reader).unwrap(),
                "session:1".repeat(5000)
            );
            reader.rewind().unwrap();
        }
    }
}
