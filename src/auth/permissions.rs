//! The ACL of a user: allowed command groups and key prefixes.

/// Permission that a request needs.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Permission {
    /// No permission is needed: `version`, `quit`, `mn`.
    Nothing,
    Read,
    Write,
    /// Both reads and writes: `gat`, `incr`, or any other get that creates or modifies items.
    ReadWrite,
    /// Reads server state that contains no keys, such as `stats`.
    Look,
    /// Reconfigures or flushes the server.
    Admin,
    /// Shows keys of all users.
    List,
    /// Reads and changes items of all users.
    All,
}

/// Allows nothing by default.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Permissions {
    read: bool,
    write: bool,
    admin: bool,
    /// See [`Self::prefixes`].
    prefixes: Vec<Box<[u8]>>,
    pub(super) connections_max: Option<u32>,
    /// Requests per second.
    pub(super) rate_max: Option<u32>,
}

impl Permissions {
    pub const ALL: Self = Self {
        read: true,
        write: true,
        admin: true,
        prefixes: Vec::new(),
        connections_max: None,
        rate_max: None,
    };

    /// True if all commands and keys are allowed.
    pub fn is_all(&self) -> bool {
        self.read && self.write && self.admin && self.prefixes.is_empty()
    }

    /// Keys must begin with one of these. Empty allows all keys.
    pub fn prefixes(&self) -> &[Box<[u8]>] {
        &self.prefixes
    }

    /// True if no command is allowed.
    pub(super) fn is_none(&self) -> bool {
        !self.read && !self.write && !self.admin
    }

    pub(crate) fn may_write_every_key(&self) -> bool {
        self.write && self.prefixes.is_empty()
    }

    /// Whether the size of compressed values could reveal text that this user may not read. Keeping only the user's own
    /// values plain would not do, because applications copy text from one value into another.
    pub(super) fn forbids_dictionaries(&self) -> bool {
        !self.prefixes.is_empty() || self.write && !self.read
    }

    /// Whether `flush_all` is allowed and deletes every item. With prefixes, it deletes only the user's own.
    pub(crate) fn may_flush_everything(&self) -> bool {
        self.admin && self.prefixes.is_empty()
    }

    /// Checks the command group only; [`Self::allows_key`] also checks the key.
    pub fn allows(&self, permission: Permission) -> bool {
        match permission {
            Permission::Nothing | Permission::Look => true,
            Permission::Read => self.read,
            Permission::Write => self.write,
            Permission::ReadWrite => self.read && self.write,
            Permission::Admin => self.admin,
            Permission::List => self.admin && self.read && self.prefixes.is_empty(),
            Permission::All => self.is_all(),
        }
    }

    pub fn allows_key(&self, permission: Permission, key: &[u8]) -> bool {
        let mut prefixes = self.prefixes.iter();
        self.allows(permission)
            && (self.prefixes.is_empty() || prefixes.any(|p| key.starts_with(p)))
    }

    /// Parses `+@read +@write +@admin +@all -@admin ~PREFIX* conns=COUNT rate=COUNT`. Nothing is
    /// allowed by default; `~*` or no pattern allows all keys.
    pub(super) fn parse<'a>(words: impl Iterator<Item = &'a str>) -> Result<Self, String> {
        let mut permissions = Self::default();
        let mut every_key = false;
        let mut has_group = false;
        for word in words {
            if let Some(pattern) = word.strip_prefix('~') {
                let prefix = pattern.strip_suffix('*').unwrap_or_default();
                if pattern == "*" {
                    every_key = true;
                } else if prefix.is_empty() || prefix.contains('*') {
                    return Err(format!("{word}: expected ~PREFIX* or ~*"));
                } else {
                    permissions.prefixes.push(prefix.as_bytes().into());
                }
                continue;
            }
            if let Some(count) = word.strip_prefix("conns=") {
                permissions.connections_max = Some(Self::count(word, count)?);
                continue;
            }
            if let Some(count) = word.strip_prefix("rate=") {
                permissions.rate_max = Some(Self::count(word, count)?);
                continue;
            }
            has_group = true;
            let (allowed, name) = match (word.strip_prefix("+@"), word.strip_prefix("-@")) {
                (Some(name), _) => (true, name),
                (_, Some(name)) => (false, name),
                (None, None) => return Err(Self::unknown(word)),
            };
            match name {
                "read" => permissions.read = allowed,
                "write" => permissions.write = allowed,
                "admin" => permissions.admin = allowed,
                "all" => {
                    permissions.read = allowed;
                    permissions.write = allowed;
                    permissions.admin = allowed;
                }
                _ => return Err(Self::unknown(word)),
            }
        }
        if every_key {
            permissions.prefixes.clear();
        }
        if !has_group {
            // A line without a command group such as `+@read` would allow nothing, which is never intended.
            return Err("expected +@read, +@write, +@admin or +@all among the words".to_owned());
        }
        Ok(permissions)
    }

    fn count(word: &str, count: &str) -> Result<u32, String> {
        let count = count.parse().ok().filter(|&count| count > 0);
        count.ok_or_else(|| Self::wrong(word, "expected a number from 1 to 4294967295"))
    }

    /// Formats an error, omitting any text after a colon, which is a password if the line was meant as `NAME:PASSWORD`.
    fn wrong(word: &str, expected: &str) -> String {
        match word.split(':').next() {
            None | Some("") => expected.to_owned(),
            Some(word) => format!("{word}: {expected}"),
        }
    }

    fn unknown(word: &str) -> String {
        Self::wrong(
            word,
            "expected +@ or -@ with read, write, admin or all, ~PREFIX*, conns=COUNT or \
             rate=COUNT",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Permissions {
        Permissions::parse(text.split_whitespace()).unwrap()
    }

    #[test]
    fn a_reader_of_one_prefix_can_do_nothing_else() {
        let reader = parse("+@read ~app1:*");
        assert!(reader.allows_key(Permission::Read, b"app1:x"));
        assert!(reader.allows_key(Permission::Read, b"app1:"));
        assert!(!reader.allows_key(Permission::Read, b"app1"));
        assert!(!reader.allows_key(Permission::Read, b"app2:x"));
        for permission in [
            Permission::Write,
            Permission::ReadWrite,
            Permission::Admin,
            Permission::List,
        ] {
            assert!(!reader.allows(permission), "{permission:?}");
            assert!(!reader.allows_key(permission, b"app1:x"), "{permission:?}");
        }
        assert!(reader.allows(Permission::Nothing) && reader.allows(Permission::Look));
    }

    #[test]
    fn users_with_a_prefix_cannot_list_keys() {
        assert!(parse("+@all").allows(Permission::List));
        assert!(parse("+@all ~*").is_all());
        assert!(parse("+@all ~a:* ~*").is_all());
        assert!(!parse("+@all ~a:*").allows(Permission::List));
        assert!(!parse("+@admin").allows(Permission::List));
        assert!(!parse("+@all -@admin").allows(Permission::Admin));
    }

    #[test]
    fn unknown_words_are_refused() {
        for text in [
            "read",
            "+@Read",
            "+read",
            "~",
            "~a",
            "~a*b*",
            "+@",
            "~a b",
            "",
            "~a*",
            "conns=5",
            "+@read conns=0",
            "+@read conns=",
            "+@read rate=-1",
            "+@read rate=4294967296",
        ] {
            assert!(
                Permissions::parse(text.split_whitespace()).is_err(),
                "{text}"
            );
        }
    }
}
