//! `promote`: turns the replicas on the standby of a pair into ordinary items, so that they survive a restart.

use crate::cluster::replication::{PromoteError, ScanStep};
use crate::protocol::ProtocolError;
use crate::session::request_context::RequestContext;
use crate::session::{DatagramReply, Session};
use crate::store::Progress;

impl Session {
    /// Scans the items in steps, between which the worker serves other clients. If the connection closes first, the
    /// remaining items stay replicas, and the command can be repeated.
    pub(super) fn promote(&mut self, ctx: &mut RequestContext<'_>) {
        // Not available over UDP (client 0), where the source address can be spoofed.
        if ctx.client == 0 {
            return ctx.fail(ProtocolError::Unknown);
        }
        let mut promotion = match ctx.shared().begin_promotion() {
            Ok(promotion) => promotion,
            Err(error) => return ctx.fail(refusal(error)),
        };
        // Log now, so that an interrupted promotion is in the audit log too.
        ctx.log_command("promote");
        self.start_steps(DatagramReply::Refused, move |ctx| {
            if ctx.shared().promote_step(&mut promotion) == ScanStep::More {
                return Progress::More;
            }
            let count = promotion.count();
            log::info!("pair: replicas promoted  items={count}");
            ctx.write(format!("OK {count}\r\n").as_bytes());
            Progress::Done
        });
    }
}

const fn refusal(error: PromoteError) -> ProtocolError {
    match error {
        PromoteError::NotStandby => ProtocolError::PromoteNotStandby,
        PromoteError::PrimaryIsUp => ProtocolError::PromotePrimaryIsUp,
        PromoteError::NoPersistence => ProtocolError::PromoteNoPersistence,
    }
}

#[cfg(test)]
mod tests {
    use crate::config::Config;
    use crate::session::testing::TestServer;

    #[test]
    fn promote_takes_no_arguments_and_is_ignored_over_udp() {
        let server = TestServer::new(Config::default());
        let mut client = server.client(1);
        let refusal = "CLIENT_ERROR this node is not the standby of a pair\r\n";
        client.expect_reply("promote\r\n", refusal);
        client.expect_reply("promote a\r\n", "CLIENT_ERROR bad command line format\r\n");
        assert_eq!(server.client(2).datagram(b"promote\r\n"), [b""; 0]);
    }
}
