//! Keeps what a scrub could not repair until a user clears it (REP-28).
//!
//! One write erases the digest of a whole region, so a later scrub that finds nothing is no evidence of a repair.

use godwit_proto::cluster::{CopyDamage, DigestCheck, ReplicaId, VolumeDamage};

use super::{Edit, Refusal};

const COPY_WITH_DAMAGE: &str =
    "restore that data from a backup, or try again to migrate the volume with its damage";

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

    /// Takes what a job, a node's scrub or a guest's read has found. The scrub of the volume repairs it, or finds the rest.
    pub(super) fn note_mismatch(&mut self, replica: ReplicaId, offset: u64, lost_bytes: u64) {
        let is_checked =
            self.replication.scrub.is_requested || lost_bytes > 0 && self.replication.is_single();
        let is_scrubbed = is_checked || self.request_scrub().is_ok();
        if lost_bytes > 0 {
            self.add_damage("a read", offset, lost_bytes);
        } else {
            self.replication.has_mismatch = true;
            let next = match is_scrubbed {
                true => "a scrub checks the volume",
                false => "check its disk, and scrub the volume",
            };
            self.note(
                replica,
                &format!("may be damaged near offset {offset}; {next}"),
            );
        }
    }

    /// New damage fails a migration once, so that it is not copied unnoticed. It must not keep a VM on a failing disk.
    pub(super) fn note_copy_damage(&mut self, CopyDamage { offset, bytes }: CopyDamage) {
        let primary = self.replication.primary().map(|primary| primary.node);
        if let (None, Some(node)) = (self.replication.damage, primary) {
            let text = format!(
                "it is damaged within {bytes} bytes, first at offset {offset}, and no replica has an intact copy"
            );
            self.failure = Some((node, text, COPY_WITH_DAMAGE));
        }
        self.add_damage("a copy", offset, bytes);
    }

    fn record_damage(&mut self, offset: u64, bytes: u64) {
        self.add_damage("a scrub", offset, bytes);
    }

    fn add_damage(&mut self, finder: &str, offset: u64, bytes: u64) {
        let found = self.now;
        self.replication.add_damage(VolumeDamage {
            bytes,
            offset,
            found,
        });
        self.event = Some(format!(
            "{finder} found damage within {bytes} bytes, first at offset {offset}, and no reachable replica has an intact copy; check the disk, and restore the data from a backup"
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
