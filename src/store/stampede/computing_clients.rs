//! The clients that were chosen to recompute a missing or expired value.

use arrayvec::ArrayVec;

/// Libraries read a key again after they have taken a lock. Further requests on the same connection probably come from
/// other users of it, as with memjs or a proxy.
const MISS_COUNT_MAX: u8 = 4;

/// The clients that were chosen to recompute one value, with the misses that each has got. Two are allowed, because
/// nginx and the application behind it request a key one after the other, over separate connections. The id 0 stands
/// for an unidentified client, so each request with that id counts as a different client.
#[derive(Clone, Debug, Default)]
pub struct ComputingClients(ArrayVec<(u64, u8), 2>);

impl ComputingClients {
    pub fn contains(&self, client: u64) -> bool {
        client != 0 && self.iter().any(|other| other == client)
    }

    pub fn is_full(&self) -> bool {
        self.0.is_full()
    }

    /// Chooses the client if there is room. Returns true if this request gets a miss.
    pub fn admit(&mut self, client: u64) -> bool {
        let mut chosen = self.0.iter_mut();
        match chosen.find(|(other, _)| client != 0 && *other == client) {
            Some((_, miss_count)) => {
                *miss_count = miss_count.saturating_add(1);
                *miss_count <= MISS_COUNT_MAX
            }
            None => self.0.try_push((client, 1)).is_ok(),
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = u64> {
        self.0.iter().map(|(client, _)| *client)
    }
}
