//! A blocking connection that sends a pipeline of text requests, and then reads all replies.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use larder::protocol::client::{ClientDialect, ClientReply};

use super::server::Server;

const READ_SIZE: usize = 256 << 10;

const TIMEOUT: Duration = Duration::from_mins(1);

pub(crate) struct Connection {
    stream: TcpStream,
    /// Requests that have not been sent yet.
    pub(crate) output: Vec<u8>,
    input: Vec<u8>,
}

impl Connection {
    pub(crate) fn open(server: &Server) -> io::Result<Self> {
        let stream = TcpStream::connect(server.address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        Ok(Self {
            stream,
            output: Vec::new(),
            input: Vec::new(),
        })
    }

    /// Sends the output, without waiting for the replies.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.stream.write_all(&self.output)?;
        self.output.clear();
        Ok(())
    }

    /// Sends the output, and passes replies to `completes` until it has returned true `count` times.
    pub(crate) fn exchange(
        &mut self,
        count: usize,
        mut completes: impl FnMut(ClientReply<'_>) -> io::Result<bool>,
    ) -> io::Result<()> {
        self.flush()?;
        let mut left = count;
        let mut unparsed = 0..0;
        while left > 0 {
            let parsed = ClientDialect::Text.answer(&self.input[unparsed.clone()]);
            if let Some((reply, size)) = parsed.map_err(|_| io::Error::other("malformed reply"))? {
                unparsed.start += size;
                left -= usize::from(completes(reply)?);
                continue;
            }
            let kept = unparsed.len();
            self.input.copy_within(unparsed, 0);
            if self.input.len() < kept + READ_SIZE {
                self.input.resize(kept + READ_SIZE, 0);
            }
            match self.stream.read(&mut self.input[kept..])? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                size => unparsed = 0..kept + size,
            }
        }
        Ok(())
    }
}
