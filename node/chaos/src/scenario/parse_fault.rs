//! Reads the steps that inject faults.

use std::time::Duration;

use godwit_lab::links::Link;

use super::parse::{Arguments, Known, parse_duration};
use super::{Fault, FaultKind, NodeRef};

/// Faults are applied every 50 ms.
const MIN_FLAP: Duration = Duration::from_millis(200);

impl Known<'_> {
    pub(super) fn fault(&self, kind: FaultKind, args: &mut Arguments<'_>) -> Result<Fault, String> {
        let (vm, node) = match kind {
            FaultKind::KillVm | FaultKind::FreezeVm => {
                let vm = self.vm(args.subject("a VM")?)?;
                let node = args.option("node", |name| self.node(name))?;
                (Some(vm.clone()), node.unwrap_or(NodeRef::Host(vm)))
            }
            FaultKind::FailReplica | FaultKind::KillReplica => {
                let vm = self.vm(args.subject("a VM")?)?;
                let node = args.option("node", |name| self.node(name))?;
                (Some(vm.clone()), node.unwrap_or(NodeRef::Replica(vm)))
            }
            FaultKind::RebootSwitch => {
                let first = args.option("first", |name| self.node(name))?;
                (None, first.unwrap_or(NodeRef::Leader))
            }
            _ => (None, self.node(args.subject("a node")?)?),
        };
        let percent = |text: &str| {
            let percent = text.parse().ok().filter(|n| (1..=100).contains(n));
            percent.ok_or_else(|| format!("invalid value {text:?}; use a number from 1 to 100"))
        };
        let mut link = Link::default();
        match kind {
            FaultKind::Partition => link.loss_percent = 100,
            FaultKind::Loss => link.loss_percent = args.option("percent", percent)?.unwrap_or(10),
            FaultKind::Delay => {
                let delay = args.option("by", parse_duration)?;
                link.delay = delay.unwrap_or(Duration::from_millis(50));
            }
            _ => {}
        }
        let (mut peer, mut directions) = (None, None);
        if matches!(
            kind,
            FaultKind::Partition | FaultKind::Loss | FaultKind::Delay
        ) {
            let all = [
                ("in", (true, false)),
                ("out", (false, true)),
                ("both", (true, true)),
            ];
            peer = args.option("peer", |name| self.node(name))?;
            directions = args.choice("direction", "direction", &all)?;
        }
        let duration = match kind {
            FaultKind::KillVm | FaultKind::KillReplica => Some(Duration::ZERO),
            _ => args.option("for", parse_duration)?,
        };
        let flap = match kind.can_flap() {
            true => args.option("flap", flap_time)?,
            false => None,
        };
        let spread = match kind {
            FaultKind::RebootSwitch => spread(args, flap)?,
            _ => Duration::ZERO,
        };
        Ok(Fault {
            flap,
            spread,
            kind,
            node,
            vm,
            peer,
            directions: directions.unwrap_or((true, true)),
            link,
            duration,
        })
    }
}

fn flap_time(text: &str) -> Result<Duration, String> {
    let time = Some(parse_duration(text)?).filter(|time| *time >= MIN_FLAP);
    time.ok_or_else(|| format!("invalid value {text:?}; use at least {MIN_FLAP:?}"))
}

/// All ports of a flapping switch must return before it fails again.
fn spread(args: &mut Arguments<'_>, flap: Option<Duration>) -> Result<Duration, String> {
    let most = flap.map_or(Duration::MAX, |flap| flap / 2);
    match args.option("spread", parse_duration)? {
        Some(spread) if spread > most => Err("spread must be at most half of flap".into()),
        spread => Ok(spread.unwrap_or(Fault::USUAL_SPREAD.min(most))),
    }
}
