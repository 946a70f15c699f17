//! The sends of one socket that the kernel has not reported yet.

use std::io::IoSlice;
use std::mem::ManuallyDrop;
use std::net::IpAddr;

use super::ZeroCopyPolicy;
use crate::net::socket::Sending;
use crate::net::stream::Stream;
use crate::net::zero_copy::{self, SendReport};
use crate::session::Context;
use crate::store::{Holds, Store};

/// Further replies are copied until the kernel reports some.
const FLIGHT_COUNT_MAX: usize = 32;

/// Owns all bytes of one send. Dropping it frees none of them.
struct Flight {
    number: u32,
    size: usize,
    holds: Holds,
    /// The headers and whatever else is not in the store.
    text: ManuallyDrop<Box<[u8]>>,
}

pub(crate) struct Flights {
    host: IpAddr,
    /// The kernel's number for the next send. `None` if the socket must always copy.
    next_number: Option<u32>,
    unreported: Vec<Flight>,
}

impl Flights {
    pub(crate) fn new(stream: &Stream, host: IpAddr) -> Self {
        Self {
            host,
            next_number: zero_copy::try_enable(stream).then_some(0),
            unreported: Vec::new(),
        }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.unreported.is_empty()
    }

    pub(crate) const fn has_room(&self) -> bool {
        self.next_number.is_some() && self.unreported.len() < FLIGHT_COUNT_MAX
    }

    /// Like [`Stream::send_parts`]. `holds` must have all values among the parts. Requires [`Self::has_room`].
    pub(crate) fn send(
        &mut self,
        stream: &mut Stream,
        parts: &mut [IoSlice<'_>],
        holds: Holds,
        store: &Store,
    ) -> Sending {
        let number = self.next_number.expect("a socket that reports its sends");
        // The kernel refers to the other parts too, whose buffers the worker is about to reuse.
        let others = parts.iter().filter(|part| !holds.is_stored(part));
        let text: Box<[u8]> = others.flat_map(|part| part.iter()).copied().collect();
        let mut rest = &text[..];
        let lasting = parts.iter().map(|part| {
            if holds.is_stored(part) {
                *part
            } else {
                IoSlice::new(rest.split_off(..part.len()).expect("it was copied"))
            }
        });
        match stream.send_in_place(&lasting.collect::<Vec<_>>()) {
            Some(sending) if sending.count > 0 => {
                self.next_number = Some(number.wrapping_add(1));
                self.unreported.push(Flight {
                    number,
                    size: sending.count,
                    holds,
                    text: ManuallyDrop::new(text),
                });
                sending
            }
            // The kernel has taken nothing.
            unsent => {
                store.release(holds);
                unsent.unwrap_or_else(|| stream.send_parts(parts))
            }
        }
    }

    /// Reads the reports that have arrived, and releases their flights.
    pub(crate) fn collect_reports(
        &mut self,
        stream: &Stream,
        policy: &mut ZeroCopyPolicy,
        context: &Context<'_>,
    ) {
        while !self.is_empty()
            && let Some(report) = zero_copy::next_report(stream)
        {
            let size = self.release(report, &context.shared.store);
            if !(report.was_copied && policy.note_copy(self.host)) {
                context.counters.zero_copy_bytes.add(size as u64);
            }
        }
    }

    /// The only end of a flight that frees its bytes. Returns their number.
    pub(super) fn release(&mut self, report: SendReport, store: &Store) -> usize {
        let mut size = 0;
        for flight in self
            .unreported
            .extract_if(.., |it| report.covers(it.number))
        {
            size += flight.size;
            store.release(flight.holds);
            drop(ManuallyDrop::into_inner(flight.text));
        }
        size
    }
}
