//! Replication rules, as given to `--copies`.

use std::fmt;
use std::str::FromStr;

use larder_base::limits::KEY_SIZE_MAX;

use crate::placement::Client;

/// A replication rule: the prefix of the keys to replicate, and the client library whose hashing scheme applies.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CopyRule {
    pub prefix: String,
    pub client: Client,
}

impl FromStr for CopyRule {
    type Err = String;

    /// Parses `PREFIX=CLIENT`. The error says what was expected.
    fn from_str(text: &str) -> Result<Self, String> {
        let (prefix, name) = text
            .rsplit_once('=')
            .ok_or("PREFIX=CLIENT, such as shop:_session_id:=dalli")?;
        let client = Client::by_name(name).ok_or_else(|| {
            let names: Vec<_> = Client::ALL.iter().map(|client| client.name()).collect();
            format!("one of these clients after \"=\": {}", names.join(", "))
        })?;
        let prefix = prefix.strip_suffix('*').unwrap_or(prefix).to_owned();
        match prefix.is_empty()
            || prefix.len() > KEY_SIZE_MAX
            || prefix.contains(|c: char| c <= ' ' || c == '*')
        {
            true => Err("a key prefix before \"=\", such as shop:_session_id:=dalli".to_owned()),
            false => Ok(Self { prefix, client }),
        }
    }
}

impl fmt::Display for CopyRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.prefix, self.client.name())
    }
}
