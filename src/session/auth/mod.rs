//! Authentication and authorization of a session. Start reading at `login.rs`.

pub(crate) mod acl;
#[cfg(test)]
mod acl_tests;
pub(crate) mod authenticator;
mod failed_login_log;
pub(crate) mod identity;
#[cfg(test)]
mod identity_tests;
mod login;
mod login_reply;
#[cfg(test)]
mod login_tests;
pub(crate) mod sasl;
#[cfg(test)]
mod sasl_tests;
