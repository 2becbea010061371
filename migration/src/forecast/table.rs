//! The forecast as text.

use std::fmt;

use super::{Ending, Forecast};
use crate::ports::PAGE_BYTES;
use crate::report::{Bytes, Ms};

impl fmt::Display for Forecast {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ending = match self.ending {
            Ending::Switch => "handover after all memory is copied",
            Ending::PostCopy => "handover, then post-copy of the remaining memory",
            Ending::TimeUp => "timeout; the VM stays on the source",
        };
        writeln!(f, "mode       {}", self.mode)?;
        writeln!(f, "result     {ending}")?;
        let converges = match self.converges {
            true => "yes",
            false => "not on its own",
        };
        writeln!(f, "converges  {converges}")?;
        writeln!(f, "total      {}", Ms(self.total))?;
        writeln!(f, "downtime   {}", Ms(self.blackout))?;
        writeln!(
            f,
            "sent       {} in {} rounds",
            Bytes(self.wire_bytes),
            self.rounds
        )?;
        if self.throttle_percent > 0 {
            writeln!(f, "throttle   up to {} %", self.throttle_percent)?;
        }
        let content = self.content_pages.saturating_mul(PAGE_BYTES as u64);
        writeln!(f, "memory     {} non-zero", Bytes(content))?;
        if self.from_disk_bytes > 0 {
            let saved = Bytes(self.from_disk_bytes);
            writeln!(
                f,
                "from disk  {saved}, if the target's disks are as fast as the source's"
            )?;
        }
        writeln!(
            f,
            "per page   {} on the wire, {} when resent",
            Bytes(self.page_wire_bytes as u64),
            Bytes(self.again_wire_bytes as u64)
        )?;
        writeln!(f, "link       {}/s", Bytes(self.link_rate as u64))?;
        let written = self.dirty_rate * PAGE_BYTES as f64;
        writeln!(
            f,
            "dirty rate {}/s, counting each page once",
            Bytes(written as u64)
        )
    }
}
