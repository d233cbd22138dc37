//! The *details* of a cause are its lists and texts that can name any object of any tenant.
//!
//! No grant can be checked against such a text, so a reader gets all details or none (ADR 173).

use super::{Cause, Health, ObjectKind, ObjectRef, Problem};

/// The text that a reader gets in place of the details.
pub const HIDDEN_DETAILS: &str =
    "the details are hidden, because they can name objects that you cannot describe";

impl Problem {
    /// Removes the details of the cause.
    pub fn hide_details(&mut self) {
        match &mut self.cause {
            Cause::DiskNearlyFull { unlimited: figures, .. }
            | Cause::BacklogOnDisk { largest: figures, .. }
            | Cause::JobsLate { jobs: figures } => figures.clear(),
            Cause::StorageDamaged { damage: text }
            | Cause::ObjectTierFailed { error: text }
            | Cause::BackupFailed { error: text }
            | Cause::MoveStalled { reason: text }
            | Cause::SiteLoss { message: text }
            | Cause::SiteAlarms { message: text, .. } => HIDDEN_DETAILS.clone_into(text),
            // The fault of a replica names the streams whose records it cannot read.
            Cause::Failed { error } if self.object.kind == ObjectKind::Replica => {
                HIDDEN_DETAILS.clone_into(error);
            }

            // These have typed names, to which `Cause::hide_names` applies.
            Cause::UnreadTooOld { .. }
            | Cause::RemovalNear { .. }
            | Cause::RefusalNear { .. }
            | Cause::OffsetsExpiring { .. }
            | Cause::CaptureSuspended { .. }
            | Cause::RecordsLost { .. }
            | Cause::DeadLettersBlocked { .. }
            // These concern the object's own inputs and outputs, as its status does.
            | Cause::Unreachable { .. }
            | Cause::Denied { .. }
            | Cause::Failed { .. }
            | Cause::RecordsRefused { .. }
            | Cause::DeadLetters { .. }
            | Cause::FieldsMissing { .. }
            | Cause::RecordsDropped { .. }
            | Cause::SiteRuleFailing { .. }
            // These name no object of a tenant.
            | Cause::Disconnected { .. }
            | Cause::UnknownGap
            | Cause::BacklogGrowing { .. }
            | Cause::Silent { .. }
            | Cause::SyncBehind
            | Cause::DuplicateName
            | Cause::TasksFailing { .. }
            | Cause::AgentOffline { .. }
            | Cause::UncleanStop
            | Cause::PowerLoss
            | Cause::MemoryNearlyFull { .. }
            | Cause::SlowDisk { .. }
            | Cause::SerialWork { .. }
            | Cause::DiskFailed
            | Cause::CertificateExpiring { .. }
            | Cause::TooManyFiles { .. }
            | Cause::ClockJumped { .. }
            | Cause::NoQuorum { .. }
            | Cause::NoLeader { .. }
            | Cause::NodeOffline
            | Cause::NodeSlow { .. }
            | Cause::ClockSkewed { .. }
            | Cause::WritesDiscarded { .. }
            | Cause::ReplicaBehind { .. }
            | Cause::RelayStalled { .. }
            | Cause::StandbyBehind { .. }
            | Cause::StandbySilent
            | Cause::StandbyDiskFailed { .. }
            | Cause::StandbyNodeFailed { .. }
            | Cause::Unknown => {}
        }
    }
}

impl Health {
    /// Removes the details from the cause and the sentence. This must be the health of `object`.
    pub fn hide_details(&mut self, object: ObjectRef) {
        let Some((cause, since_ms)) = self.cause.clone().zip(self.since_ms) else { return };
        let mut problem = Problem { object, cause, since_ms };
        problem.hide_details();
        *self = Self::of(&problem);
    }
}
