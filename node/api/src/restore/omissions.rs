//! The settings that a restore or a clone leaves out if they are in use, or if the caller's role could not give them to a new VM.

use godwit_proto::api::{CreateGuest, Failover, labels};
use godwit_proto::cluster::{NewGuest, PublishedPort};
use godwit_proto::codes::CodedError;
use godwit_proto::id::GuestId;

use crate::access::Scoped;
use crate::definition::{LAN_SETTINGS, security_groups, without_volumes};

/// A setting that a VM can do without. A NIC is given by its index.
enum Setting {
    Nic(usize),
    Mac(usize),
    AntiSpoofing(usize),
    HostIsolation(usize),
    Label(String),
    /// One of [`LAN_SETTINGS`].
    Lan(&'static str),
    Failover,
    FailoverPriority,
    Standby,
    StartPriority,
    Pinning,
    CpuWeight,
}

/// Why a VM cannot be created as it is: a clause for a warning, and the error.
type Obstacle = (&'static str, CodedError);

/// The ID of the new VM, and for a clone that of its original.
type Ids = (GuestId, Option<GuestId>);

/// As [`closest`], but the omission of a label never opens the VM.
pub(crate) fn allowed(
    state: &Scoped<'_>,
    mut wanted: CreateGuest,
    ids: Ids,
    warnings: &mut Vec<String>,
) -> Result<NewGuest, CodedError> {
    let known = warnings.len();
    let new = closest(state, &wanted, ids, warnings)?;
    let groups = |new: &NewGuest| security_groups(state, &state.preview(new));
    let with_all_labels = NewGuest {
        labels: labels(&wanted.labels),
        ..new.clone()
    };
    if new.template.networks.is_empty() || groups(&new) == groups(&with_all_labels) {
        return Ok(new);
    }
    wanted.networks.clear();
    warnings.truncate(known);
    warnings.push(
        "the NICs are not included, because the VM lacks a label of its security groups".into(),
    );
    closest(state, &wanted, ids, warnings)
}

/// The VM of `wanted` with as many of its settings as possible. The real checks decide that, so none is repeated here.
fn closest(
    state: &Scoped<'_>,
    wanted: &CreateGuest,
    ids: Ids,
    warnings: &mut Vec<String>,
) -> Result<NewGuest, CodedError> {
    let original_error = match build(state, wanted, &[], ids) {
        Ok(new) => return Ok(new),
        Err((_, error)) => error,
    };
    let mut omitted = Setting::all(wanted);
    let mut new = build(state, wanted, &omitted, ids).map_err(|_| original_error)?;
    for _ in 0..omitted.len() {
        let setting = omitted.remove(0);
        match build(state, wanted, &omitted, ids) {
            Ok(closer) => new = closer,
            Err((reason, _)) => {
                warnings.push(format!(
                    "{} is left out, because {reason}",
                    setting.describe(wanted)
                ));
                omitted.push(setting);
            }
        }
    }
    Ok(new)
}

fn build(
    state: &Scoped<'_>,
    wanted: &CreateGuest,
    omitted: &[Setting],
    (id, original): Ids,
) -> Result<NewGuest, Obstacle> {
    let mut request = wanted.clone();
    omitted
        .iter()
        .for_each(|setting| setting.reset(&mut request));
    for index in (0..request.networks.len()).rev() {
        if omitted
            .iter()
            .any(|one| matches!(one, Setting::Nic(nic) if *nic == index))
        {
            request.networks.remove(index);
        }
    }
    let new = without_volumes(state, &request, id)
        .map_err(|error| ("it is in use or unavailable", error))?;
    let usable = state.check_lan_access(&state.preview(&new));
    usable.map_err(|refusal| ("it is in use or unavailable", refusal.to_coded_error()))?;
    match state.authorize_copy(&state.access.grants, &new, original) {
        Ok(()) => Ok(new),
        Err(refusal) => Err((
            "only an operator of the cluster can set it",
            refusal.to_coded_error(),
        )),
    }
}

impl Setting {
    /// Each follows those that it depends on.
    fn all(vm: &CreateGuest) -> Vec<Self> {
        let nics = (0..vm.networks.len()).flat_map(|nic| {
            [
                Self::Nic(nic),
                Self::Mac(nic),
                Self::AntiSpoofing(nic),
                Self::HostIsolation(nic),
            ]
        });
        let others = [
            Self::Failover,
            Self::FailoverPriority,
            Self::Standby,
            Self::StartPriority,
            Self::Pinning,
            Self::CpuWeight,
        ];
        nics.chain(vm.labels.keys().cloned().map(Self::Label))
            .chain(LAN_SETTINGS.map(Self::Lan))
            .chain(others)
            .collect()
    }

    fn reset(&self, vm: &mut CreateGuest) {
        match self {
            // Its removal would change the indexes.
            Self::Nic(_) => {}
            Self::Mac(nic) => vm.networks[*nic].mac = None,
            Self::AntiSpoofing(nic) => vm.networks[*nic].anti_spoofing = None,
            Self::HostIsolation(nic) => vm.networks[*nic].host_isolation = None,
            Self::Label(key) => drop(vm.labels.remove(key)),
            Self::Lan(name) => drop(vm.settings.0.0.remove(*name)),
            Self::Failover => vm.failover = Failover::Never,
            Self::FailoverPriority => {
                if let Failover::Restart { priority } = &mut vm.failover {
                    *priority = 0;
                }
            }
            Self::Standby => vm.standby = false,
            Self::StartPriority => vm.tuning.start_priority = None,
            Self::Pinning => vm.tuning.pinned = None,
            Self::CpuWeight => vm.tuning.cpu_weight = None,
        }
    }

    fn describe(&self, vm: &CreateGuest) -> String {
        let id = |nic: &usize| vm.networks[*nic].id.as_deref().unwrap_or_default();
        match self {
            Self::Nic(nic) => format!("NIC {} on network {}", id(nic), vm.networks[*nic].network),
            Self::Mac(nic) => format!("the MAC address of NIC {}", id(nic)),
            Self::AntiSpoofing(nic) => format!("the anti-spoofing setting of NIC {}", id(nic)),
            Self::HostIsolation(nic) => format!("the host isolation setting of NIC {}", id(nic)),
            Self::Label(key) => match PublishedPort::from_label(key, &vm.labels[key]) {
                Some(port) => format!("published port {}:{}", port.host_port, port.guest_port),
                None => format!("label {key}={}", vm.labels[key]),
            },
            Self::Lan(name) => format!("the setting {name}"),
            Self::Failover => "the failover policy".into(),
            Self::FailoverPriority => "the failover priority".into(),
            Self::Standby => "the standby".into(),
            Self::StartPriority => "the start priority".into(),
            Self::Pinning => "pinning".into(),
            Self::CpuWeight => "the CPU weight".into(),
        }
    }
}
