//! Plans the VM that a restore creates. Each part of the definition comes back, or a warning names it (BAK-29).
//!
//! A warning has no `: `, because the members of a project do not see what follows one.

pub(crate) mod in_place;
pub(crate) mod omissions;

use godwit_control_plane::scheduler::Purpose;
use godwit_control_plane::state::check_volume_name;
use godwit_proto::api::{
    CpuBaseline, CreateGuest, DiskDefinition, Failover, RestoreFromBackup, VmDefinition, labels,
};
use godwit_proto::cluster::{
    AccessRole, Guest, GuestPreferences, Network, NewGuest, OriginalVolume, PlannedVolume, Pool,
    PoolKind, RestoreDetails, Volume, VolumeDamage, limits, project_name,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::firmware::Firmware;
use godwit_proto::guest::Kernel;
use godwit_proto::id::GuestId;

use crate::access::Scoped;
use crate::definition::{self, remove_identity};
use crate::service::Api;
use crate::{placing, view};

/// What a restore creates.
pub(crate) struct Plan {
    pub(crate) new: NewGuest,
    pub(crate) disks: Vec<PlannedVolume>,
    pub(crate) details: RestoreDetails,
}

struct Planner<'a> {
    state: &'a Scoped<'a>,
    request: &'a RestoreFromBackup,
    warnings: Vec<String>,
}

/// Earlier releases let a VM shrink below what its firmware needs, and its backups must stay usable. Returns the warning.
pub(crate) fn raise_memory_for_firmware(vm: &mut CreateGuest) -> Option<String> {
    let needed = placing::firmware_memory(vm.memory_bytes);
    if vm.firmware.is_none() || needed == vm.memory_bytes {
        return None;
    }
    vm.memory_bytes = needed;
    let mib = needed >> 20;
    Some(format!(
        "the VM's memory is raised to {mib} MiB, which its firmware needs"
    ))
}

/// Has `vm` boot from its disk if it may not use its files on this cluster's hosts. Returns the warning.
pub(crate) async fn replace_forbidden_files(
    api: &Api,
    vm: &mut CreateGuest,
) -> Result<Option<String>, CodedError> {
    if placing::boot(api, vm).await.is_ok() {
        return Ok(None);
    }
    let mut files = Vec::from_iter(vm.boot.initrd.take());
    if let Some(Firmware::File(_)) = vm.firmware.as_deref().map(Firmware::from) {
        files.extend(vm.firmware.replace("auto".into()));
    }
    if let Some(kernel) = vm
        .boot
        .kernel
        .take_if(|kernel| *kernel != Kernel::FIRST_DISK)
    {
        files.push(kernel);
        vm.boot.kernel = vm.disks.first().map(|_| Kernel::FIRST_DISK.into());
    }
    placing::boot(api, vm).await?;
    Ok((!files.is_empty()).then(|| {
        format!(
            "the VM boots without {}, because a host file needs an operator of the cluster and an allowed path",
            files.join(" and ")
        )
    }))
}

/// Plans the restore of `definition` as the VM `id`, and adds to the `warnings`.
pub(crate) fn plan(
    state: &Scoped<'_>,
    definition: &VmDefinition,
    request: &RestoreFromBackup,
    id: GuestId,
    warnings: Vec<String>,
) -> Result<Plan, CodedError> {
    // Without `..`, so that a new field needs a decision here.
    let VmDefinition {
        guest: original,
        disks,
        id: original_id,
        delete_protection,
        security_groups,
        placement_rules,
        had_pending_change,
        standby,
        cpu_baseline,
        settings,
    } = definition;
    let mut planner = Planner {
        state,
        request,
        warnings,
    };
    let mut wanted = original.clone();
    wanted.standby = *standby;
    match state.has_level_5() {
        true => wanted.settings = settings.clone(),
        false => planner
            .warnings
            .extend(settings.0.of_vm().map(|(setting, _)| {
                format!(
                    "the setting {} is left out, because it requires feature level 5",
                    setting.name
                )
            })),
    }
    wanted.name = state.access.new_name_beside(
        &original.name,
        request.name.as_ref().unwrap_or(&original.name),
    )?;
    if state.guest_named(&wanted.name).is_some() {
        return Err(CodedError::new(
            ErrorCode::AlreadyExists,
            format!("VM {} exists", wanted.name),
        )
        .with_fix("restore over it with --replace, or under another name with --name"));
    }
    if request.isolated {
        wanted.labels = [(GuestPreferences::NO_BACKUP_LABEL.into(), "true".into())].into();
        (wanted.networks, wanted.failover) = (Vec::new(), Failover::Never);
    }
    wanted.hardware.uuid = wanted.hardware.uuid.or_else(|| original_id.clone());
    let is_same = planner.choose_identity(&mut wanted, &original.name);
    planner.choose_networks(&mut wanted)?;
    let mut new = omissions::allowed(state, wanted, (id, None), &mut planner.warnings)?;
    if state.access.role_in(None) < Some(AccessRole::Operator) {
        state.keep_placement(&labels(&original.labels), &mut new);
    }

    let mut preview = state.preview(&new);
    preview.template.volumes.clear();
    if !request.isolated {
        let groups = definition::security_groups(state, &preview);
        for (name, rules) in security_groups {
            planner.warnings.extend(match groups.get(name) {
                None => Some(format!(
                    "security group {name} no longer protects the VM; it allowed [{}]",
                    rules.join(" ")
                )),
                Some(now) => (now != rules).then(|| {
                    format!(
                        "security group {name} has other rules now; it allowed [{}]",
                        rules.join(" ")
                    )
                }),
            });
        }
        planner.check_placement(&preview, placement_rules);
    }
    if let Some(old) = cpu_baseline {
        planner.check_cpu(old);
    }
    let is_protected = *delete_protection && is_same && !request.isolated && state.has_level_4();
    if *delete_protection && !is_protected {
        planner
            .warnings
            .push("delete protection is off; turn it on with `godwit vm set --protect on`".into());
    }
    if *had_pending_change {
        planner
            .warnings
            .push("a hardware change that was pending at the backup is not restored".into());
    }
    let names = (original.disks.iter().zip(&new.template.volumes))
        .filter(|_| new.name == original.name)
        .map(|(old, disk)| planner.volume_name(&new.name, &disk.id, &old.volume));
    let mut volume_names = Vec::from_iter(names);
    // A list that is not empty requires feature level 5.
    if !state.has_level_5() {
        volume_names.clear();
    }
    let replaced = disks.iter().filter(|_| is_same && !request.isolated);
    let originals = replaced.map(original_volume).collect();
    let disks = disks.iter().map(|disk| planner.disk(disk));
    let (disks, damage) = disks.collect::<Result<_, _>>()?;
    Ok(Plan {
        new,
        disks,
        details: RestoreDetails {
            is_protected,
            originals,
            damage,
            warnings: bounded(planner.warnings),
            skips_damage: request.skip_damaged,
            volume_names,
        },
    })
}

impl Planner<'_> {
    /// Returns whether the VM takes the place of the original, which may still exist under another name.
    fn choose_identity(&mut self, vm: &mut CreateGuest, original_name: &str) -> bool {
        let uuid: Option<GuestId> = vm
            .hardware
            .uuid
            .as_ref()
            .and_then(|text| text.to_ascii_lowercase().parse().ok());
        let has_identity = |other: &Guest| {
            let mut macs = other
                .template
                .networks
                .iter()
                .map(|nic| Some(view::mac(nic.mac)));
            Some(other.template.hardware.uuid.unwrap_or(other.id)) == uuid
                || macs.any(|mac| vm.networks.iter().any(|nic| nic.mac == mac))
        };
        let reason = if vm.name != original_name {
            "it has another name"
        } else if self.state.guests().any(has_identity) {
            "another VM has its UUID or MAC address"
        } else {
            return true;
        };
        remove_identity(vm);
        self.warnings.push(format!(
            "the VM gets a new UUID and new MAC addresses, and has no LAN address and publishes no ports, because {reason}"
        ));
        false
    }

    fn choose_networks(&mut self, vm: &mut CreateGuest) -> Result<(), CodedError> {
        let find = |name: &str| self.state.resolve::<Network>(name);
        let all_exist = vm.networks.iter().all(|nic| find(&nic.network).is_ok());
        for nic in &mut vm.networks {
            if let Some(network) = &self.request.network
                && *network != nic.network
                && (all_exist || find(&nic.network).is_err())
            {
                let id = nic.id.as_deref().unwrap_or_default();
                self.warnings.push(format!(
                    "NIC {id} is on network {network} instead of {}",
                    nic.network
                ));
                (nic.network, nic.host_isolation) = (network.clone(), None);
            }
            // A member does not see the bridged network of its lost VM. That NIC is left out, with a warning.
            if self.state.access.is_member() && self.request.network.is_none() {
                continue;
            }
            find(&nic.network).map_err(|error| {
                error.with_fix("create it, or choose another one with --network")
            })?;
        }
        Ok(())
    }

    fn check_placement(&mut self, vm: &Guest, rules: &[String]) {
        let now = definition::placement_rules(self.state, vm);
        for name in rules.iter().filter(|name| !now.contains(name)) {
            self.warnings.push(match self.state.access.is_member() {
                true => "a placement rule no longer applies to the VM".into(),
                false => format!("placement rule {name} no longer applies to the VM"),
            });
        }
        if placing::node(self.state, vm, Purpose::Start, None).is_err() {
            self.warnings.push(
                "no node can run the VM at present; `godwit vm start` gives the reasons".into(),
            );
        }
    }

    /// The VM may start with any baseline of the cluster.
    fn check_cpu(&mut self, old: &CpuBaseline) {
        let settings = crate::view::settings(self.state);
        match (settings.cpu_groups.as_slice(), &settings.cpu_baseline) {
            ([_, _, ..], _) => {
                for group in &settings.cpu_groups {
                    let first = self.warnings.len();
                    self.compare_cpu(old, &group.baseline);
                    let nodes = godwit_backup::summarize(&group.nodes);
                    for warning in &mut self.warnings[first..] {
                        *warning = format!("if it starts on {nodes}: {warning}");
                    }
                }
            }
            (_, Some(now)) => self.compare_cpu(old, now),
            (_, None) => {}
        }
    }

    fn compare_cpu(&mut self, old: &CpuBaseline, now: &CpuBaseline) {
        if old.vendor != now.vendor {
            self.warnings.push(format!(
                "the CPU vendor is {} instead of {}",
                now.vendor, old.vendor
            ));
        }
        for (verb, with, without) in [("loses", old, now), ("gains", now, old)] {
            let mut names = with.features.clone();
            names.retain(|name| !without.features.contains(name));
            if !names.is_empty() {
                self.warnings.push(format!(
                    "with the cluster's CPU baseline, the VM {verb} {}",
                    godwit_backup::summarize(&names)
                ));
            }
        }
    }

    /// The `old` name of a disk's volume, if the VM with the name `vm` can have it again.
    fn volume_name(&mut self, vm: &str, disk: &str, old: &str) -> Option<String> {
        let is_free = |name: &str| self.state.object_named::<Volume>(name).is_none();
        if self.state.has_level_5()
            && check_volume_name(old).is_ok()
            && project_name::project(old) == project_name::project(vm)
            && is_free(old)
        {
            return Some(old.into());
        }
        let name = format!("{vm}-{disk}");
        let suffix = if is_free(&name) { "" } else { " with a suffix" };
        if name != old || !suffix.is_empty() {
            self.warnings
                .push(format!("volume {old} is restored as {name}{suffix}"));
        }
        None
    }

    fn disk(
        &mut self,
        disk: &DiskDefinition,
    ) -> Result<(PlannedVolume, Option<VolumeDamage>), CodedError> {
        let DiskDefinition {
            file,
            pool: old_pool,
            replicas: old_replicas,
            size_bytes,
            data_bytes,
            damage,
            original: _,
        } = disk;
        let (state, request, id) = (self.state, self.request, file.trim_end_matches(".raw"));
        let pool = state.resolve::<Pool>(request.pool.as_ref().unwrap_or(old_pool));
        let pool =
            pool.map_err(|error| error.with_fix("create it, or choose another one with --pool"))?;
        if pool.meta.name != *old_pool {
            self.warnings.push(format!(
                "disk {id} is in pool {} instead of {old_pool}",
                pool.meta.name
            ));
        }
        let mut replicas = 1;
        if pool.kind == PoolKind::Local && !request.isolated {
            let nodes = state
                .nodes()
                .filter(|node| node.pools.contains(&pool.id))
                .count();
            replicas = request
                .replicas
                .unwrap_or((*old_replicas).min(nodes.clamp(1, 3) as u8));
            if replicas < *old_replicas {
                self.warnings.push(format!(
                    "disk {id} has {replicas} of its {old_replicas} replicas"
                ));
            }
        }
        Ok((
            PlannedVolume {
                pool: pool.id,
                size_bytes: *size_bytes,
                data_bytes: *data_bytes,
                replicas,
            },
            self.damage(id, *damage),
        ))
    }

    fn damage(&mut self, disk: &str, marked: Option<(u64, u64)>) -> Option<VolumeDamage> {
        let (offset, bytes) = marked?;
        self.warnings.push(format!(
            "disk {disk} was marked as damaged at the backup; an older backup may be intact"
        ));
        Some(VolumeDamage {
            bytes,
            offset,
            found: self.state.now(),
        })
    }
}

fn original_volume(disk: &DiskDefinition) -> Option<OriginalVolume> {
    let original = disk.original.clone()?;
    check_volume_name(&original.name).ok()?;
    Some(OriginalVolume {
        id: original.id.parse().ok()?,
        name: original.name,
    })
}

/// Fits warnings into the log. They quote the repository, which may contain anything.
fn bounded(mut warnings: Vec<String>) -> Vec<String> {
    warnings.dedup();
    let per_line = warnings.len().div_ceil(RestoreDetails::MAX_WARNINGS).max(1);
    let lines = warnings.chunks(per_line).map(|some| {
        let mut line = some.join("; ").replace(char::is_control, " ");
        line.truncate(line.floor_char_boundary(limits::MAX_TEXT_BYTES));
        line
    });
    lines.collect()
}
