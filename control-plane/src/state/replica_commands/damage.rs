//! Keeps what a scrub could not repair until a user clears it (REP-28).
//!
//! One write erases the digest of a whole region, so a later scrub that finds nothing is no evidence of a repair.

use godwit_proto::cluster::{DigestCheck, VolumeDamage};

use super::{Edit, Refusal};

impl Edit<'_> {
    pub(super) fn record_digest_check(&mut self, check: DigestCheck) {
        let had_digests = self.replication.scrub.digests.replace(check).is_some();
        if let (Some(offset), bytes @ 1..) = (check.first_damage, check.damaged_bytes()) {
            self.record_damage(offset, bytes);
        }
        let warning = match check.is_unsaved {
            true => Some("the scrub could not store its digests; check the pool's free space, and scrub again"),
            false => (had_digests && check == DigestCheck::default())
                .then_some("the scrub could verify nothing, because writes, a restore or a crash have erased the last one's digests"),
        };
        if let Some(text) = warning {
            self.event = Some(
                self.event
                    .take()
                    .map_or_else(|| text.into(), |first| format!("{first}; {text}")),
            );
        }
    }

    /// The report may arrive after the scrub was canceled.
    pub(super) fn note_damage(
        &mut self,
        count: u64,
        offset: u64,
        bytes: u64,
    ) -> Result<(), Refusal> {
        let scrub = self.replication.scrub;
        self.require_current(count == scrub.count && bytes > scrub.damaged_bytes.unwrap_or(0))?;
        self.replication.scrub.damaged_bytes = Some(bytes);
        self.record_damage(offset, bytes);
        Ok(())
    }

    fn record_damage(&mut self, offset: u64, bytes: u64) {
        let found = self.now;
        self.replication.add_damage(VolumeDamage {
            bytes,
            offset,
            found,
        });
        self.event = Some(format!(
            "a scrub found damage within {bytes} bytes, first at offset {offset}, and no replica has an intact copy; check the disk, and restore the data from a backup"
        ));
    }

    pub(super) fn clear_damage(&mut self) -> Result<(), Refusal> {
        let damage = self.replication.damage.take();
        self.event = damage.map(|VolumeDamage { bytes, offset, .. }| {
            format!("cleared the report of damage within {bytes} bytes, first at offset {offset}")
        });
        self.require(
            damage.is_some(),
            "is not marked as damaged",
            "`godwit cluster status` lists the damaged volumes",
        )
    }
}
