//! Supplies the checks in `src/diagnosis` with data about this daemon.
//!
//! * `health.rs`: gathers the input of the checks, and answers `stats waste`. Start reading here.
//! * `record.rs`: what the maintenance thread records once a second.
//! * `recent.rs`: answers `stats recent`, `stats traffic` and `stats failures`.
//! * `setup.rs`: exposure to other hosts, silenced checks and conflicting settings, for `stats larder`.
//! * `health_log.rs`: logs critical diagnoses.

pub(crate) mod health;
pub(in crate::session) mod health_log;
pub(crate) mod recent;
mod record;
pub(crate) mod setup;
#[cfg(test)]
mod tests;
