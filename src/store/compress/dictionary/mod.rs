//! The dictionaries of small values: when they are trained, from what, and how long they are kept.
//!
//! * `renewal.rs`: schedules and runs the trainings.
//! * `drift.rs`: detects that the current dictionary does not suit the recent values.
//! * `bulk_training.rs`: trains as many dictionaries as a bulk load needs.
//! * `gaps.rs`: finds the shared text that those dictionaries still lack.
//! * `sampling.rs`: takes random samples of the values.
//! * `training.rs`: selects the text of a dictionary.
//! * `adoption.rs`: decides whether a new dictionary saves enough.
//! * `slots.rs`: installs, retires, saves and restores dictionaries.

mod adoption;
mod bulk_training;
mod drift;
mod gaps;
pub(super) mod renewal;
pub(super) mod sampling;
mod slots;
mod training;
