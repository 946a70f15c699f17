//! Authentication, either in the text protocol (`-Y`) or with SASL in the binary protocol (`-S`).
//!
//! **Invariant:** the password is only sent to servers that require authentication, because memcached without `-Y`
//! would store it as an item. It crosses a network only over TLS, unless the user allows cleartext. SCRAM never sends
//! it.

use std::io;

use base64ct::{Base64, Encoding};
use zeroize::Zeroizing;

use super::scram::ScramClient;
use super::{ClientConnection, Login, text};
use crate::client::{ClientError, ClientResult};
use crate::protocol::binary::{Opcode, Status};
use crate::protocol::client::archive::LINE_END;
use crate::protocol::client::binary::ClientRequest;
use crate::protocol::client::{Reply, push_request};
use crate::scram;

/// The SASL mechanism that every server supports. It transmits the password itself.
const PLAIN: &str = "PLAIN";

/// Random bytes in a nonce, before base64.
const NONCE_SIZE: usize = 18;

/// The result of an attempt to authenticate that the server did not reject.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum AuthOutcome {
    Authenticated,
    /// The server did not ask for authentication, so no credentials were sent.
    Skipped,
}

impl ClientConnection {
    /// Authenticates with a `set` whose value is the user name and password. If the server accepts anonymous clients,
    /// it would store that `set` as an ordinary item, so the credentials are not sent.
    pub(in crate::client) fn authenticate_text(
        &mut self,
        login: &Login,
    ) -> ClientResult<AuthOutcome> {
        let line = self.ask("version", b"")?;
        if matches!(Reply::parse(&line), Reply::Version(_)) {
            return Ok(AuthOutcome::Skipped);
        }
        self.check_cleartext()?;
        let words = Zeroizing::new([login.user.as_bytes(), b" ", &login.password].concat());
        // Allocate the full size up front: a reallocation would leave the password behind in freed memory.
        let mut request = Zeroizing::new(Vec::with_capacity(words.len() + 64));
        let line = format!("set KEY 0 0 {}", words.len());
        push_request(&mut request, &line, b"login");
        request.extend_from_slice(&words);
        request.extend_from_slice(LINE_END);
        self.send(&request)?;
        let line = self.line()?;
        match Reply::parse(&line) {
            Reply::Done => Ok(AuthOutcome::Authenticated),
            _ => Err(ClientError::Refused(text(&line))),
        }
    }

    /// Checks in `stats settings` whether the server has authentication enabled.
    pub(in crate::client) fn has_users(&mut self) -> ClientResult<bool> {
        match self.stats(&[b"settings"]) {
            Ok(settings) => Ok(settings
                .0
                .iter()
                // With text authentication (`-Y`), the server reports the name of the users file instead of "yes".
                .any(|(name, value)| name.starts_with("auth_enabled_") && value != "no")),
            // Only a server with authentication refuses `stats settings`.
            Err(ClientError::Refused(_)) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Authenticates with SASL, using SCRAM if the server offers it and PLAIN otherwise.
    pub(in crate::client) fn authenticate_sasl(
        &mut self,
        login: &Login,
    ) -> ClientResult<AuthOutcome> {
        let list = self.exchange(&ClientRequest::new(Opcode::SaslList, b"", b""), |packet| {
            (packet.status, text(packet.value))
        })?;
        let (status, mechanisms) = list;
        if status != Status::Done as u16 {
            return Ok(AuthOutcome::Skipped);
        }
        let has = |wanted| mechanisms.split(' ').any(|name| name == wanted);
        if has(scram::MECHANISM) {
            self.authenticate_scram(login)?;
        } else if has(PLAIN) {
            self.authenticate_plain(login)?;
        } else {
            let known = scram::MECHANISM;
            return Err(ClientError::unsupported(format!(
                "the server has the SASL mechanisms {mechanisms}; larder has {known} and {PLAIN}"
            )));
        }
        Ok(AuthOutcome::Authenticated)
    }

    fn authenticate_scram(&mut self, login: &Login) -> ClientResult<()> {
        let mut nonce = [0; NONCE_SIZE];
        getrandom::fill(&mut nonce).map_err(ClientError::local)?;
        let first = ScramClient::new(&login.user, &Base64::encode_string(&nonce));
        let mechanism = scram::MECHANISM;
        let message = first.message();
        let message = message.as_bytes();
        let next = [Status::Continue];
        let (_, server_first) = self.send_sasl(Opcode::SaslAuth, mechanism, message, &next)?;
        let answer = first.answer(&server_first, &login.password, &mut login.salted.lock());
        let (answer, expected) = answer.map_err(aborted)?;
        let answer = answer.as_bytes();
        let next = [Status::Continue, Status::Done];
        let (status, last) = self.send_sasl(Opcode::SaslStep, mechanism, answer, &next)?;
        if !expected.is(&last) {
            return Err(aborted(
                "the server did not prove that it knows the password",
            ));
        }
        if status == Status::Continue as u16 {
            self.send_sasl(Opcode::SaslStep, mechanism, b"", &[Status::Done])?;
        }
        Ok(())
    }

    fn authenticate_plain(&mut self, login: &Login) -> ClientResult<()> {
        self.check_cleartext()?;
        let message = [b"\0", login.user.as_bytes(), b"\0", &login.password].concat();
        let message = Zeroizing::new(message);
        self.send_sasl(Opcode::SaslAuth, PLAIN, &message, &[Status::Done])
            .map(drop)
    }

    /// Sends a SASL message and returns the status and value of the reply. Fails unless the status is in `accepted`.
    fn send_sasl(
        &mut self,
        opcode: Opcode,
        mechanism: &str,
        message: &[u8],
        accepted: &[Status],
    ) -> ClientResult<(u16, Vec<u8>)> {
        let request = ClientRequest {
            value: Some(message),
            ..ClientRequest::new(opcode, mechanism.as_bytes(), b"")
        };
        let reply = self.exchange(&request, |packet| (packet.status, packet.value.to_vec()))?;
        match accepted.iter().any(|status| *status as u16 == reply.0) {
            true => Ok(reply),
            false => Err(ClientError::Refused(text(&reply.1))),
        }
    }

    /// Fails if the password would cross a network unencrypted.
    fn check_cleartext(&self) -> ClientResult<()> {
        if self.allows_cleartext {
            return Ok(());
        }
        Err(ClientError::usage(
            "the password was not sent, because the connection is not encrypted: use --tls, or --binary if the server has \
             SCRAM-SHA-256; --allow-cleartext sends it anyway",
        ))
    }
}

/// The error for a SCRAM exchange that the client aborts because the server may be an impostor.
fn aborted(cause: &'static str) -> ClientError {
    let words = format!("authentication aborted: {cause}");
    ClientError::Broken(io::Error::other(words))
}
