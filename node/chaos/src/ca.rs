//! Replaces the cluster's CA. The run's own clients use the nodes' Unix sockets, so they need no new certificates.

use std::time::Duration;

use godwit_proto::api::CaStage;

use crate::workload::{Failure, Target, require, retry};

/// Begins a replacement unless one is in progress, and waits until it has reached or passed the stage `until`.
pub(crate) fn replace(
    target: &mut impl Target,
    until: CaStage,
    timeout: Duration,
) -> Result<String, Failure> {
    if target.api().ca_status().wait()?.stage == CaStage::Idle {
        target.api().replace_ca().wait()?;
    }
    retry(target, timeout, |target| {
        let status = target.api().ca_status().wait()?;
        let is_reached = match status.stage {
            CaStage::Idle => false,
            CaStage::Distributing => until == CaStage::Distributing,
            CaStage::Renewing => until != CaStage::Ready,
            CaStage::Ready => true,
        };
        require(is_reached, || {
            format!("the replacement waits for {:?}", status.waiting_for)
        })?;
        Ok(String::new())
    })
}

/// Finishes the replacement as soon as the cluster accepts that.
pub(crate) fn finish(target: &mut impl Target, timeout: Duration) -> Result<String, Failure> {
    let stage = target.api().ca_status().wait()?.stage;
    require(stage != CaStage::Idle, || {
        "the CA is not being replaced".into()
    })?;
    retry(target, timeout, |target| {
        // An attempt whose response was lost may have finished it.
        if target.api().ca_status().wait()?.stage != CaStage::Idle {
            target.api().finish_ca_replacement().wait()?;
        }
        Ok(String::new())
    })
}
