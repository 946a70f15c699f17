//! Small helpers that several layers share. Each file can be read on its own.
//!
//! * `atomic_file`: atomic file replacement, and exclusively locked files.
//! * `cgroup`: the directories of a process's cgroups.
//! * `file_watch`: polling files for changes.
//! * `host_cores`: the CPU cores that this process can use, taking its quota into account.
//! * `host_memory`: the memory that a process can use, taking cgroup limits into account.
//! * `host_network`: whether an address, or any address of the host, is public.
//! * `host_port`: parsing and formatting of `HOST:PORT`.
//! * `key_text`: printable forms of binary keys and values.
//! * `mapping`: anonymous memory without huge pages.
//! * `named_enum`: a macro for enums whose variants have string names.
//! * `owned_key`: a copy of a key, which needs no allocation if it is short.
//! * `random`: seeded random numbers.
//! * `terminal`: unblocking signals, and reading a password without echo.
//! * `text_file`: reading text files in UTF-8 or UTF-16, with any line endings.

pub mod atomic_file;
pub mod cgroup;
pub mod file_watch;
pub mod host_cores;
pub mod host_memory;
pub mod host_network;
pub mod host_port;
pub mod key_text;
pub mod mapping;
pub mod named_enum;
pub mod owned_key;
pub mod random;
pub mod terminal;
pub mod text_file;
