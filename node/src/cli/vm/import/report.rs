//! The result of `godwit vm import --dry-run`.

use godwit_import::{Firmware, Loss};
use godwit_proto::api::NewNetworkCard;
use godwit_proto::device::DiskBus;
use godwit_system::size::bytes;
use serde_json::{Value, json};

use super::plan::{Plan, PlannedDisk};
use crate::cli::common::pc_args::describe;
use crate::cli::common::session::Session;
use crate::cli::common::table::{Facts, Table};
use crate::cli::common::text::labels;

pub(super) fn warn(session: &Session, losses: &[Loss]) {
    for loss in losses {
        session.warn(&[format!("not carried over: {}: {}", loss.item, loss.detail)]);
    }
}

pub(super) fn document(plan: &Plan<'_>) -> Value {
    let disks = plan.disks.iter().zip(&plan.hardware.disks);
    let disks = disks.map(|(planned, (bus, slot))| {
        let image = planned.open.as_ref().map(godwit_import::OpenDisk::image);
        json!({
            "id": planned.disk.id,
            "path": image.map(|image| image.path.to_string_lossy()),
            "format": image.map(|image| image.format.name()),
            "size_bytes": planned.size_bytes,
            "read_only": planned.disk.read_only,
            "cdrom": planned.disk.cdrom,
            "bus": bus.unwrap_or_default(),
            "slot": slot,
        })
    });
    let nics = plan.vm.nics.iter().map(|nic| {
        let attached = attached(plan, &nic.id);
        json!({
            "id": nic.id,
            "source": nic.network,
            "network": attached.map(|attached| &attached.network),
            "interface_name": attached.map(|attached| &attached.interface_name),
            "mac": attached.map_or(&nic.mac, |attached| &attached.mac),
        })
    });
    let losses = plan.losses.iter();
    let losses =
        losses.map(|loss| json!({"item": loss.item, "detail": loss.detail, "major": loss.major}));
    let problems = plan.problems.iter().map(|problem| {
        json!({
            "code": problem.exit_code(),
            "message": problem.message,
            "causes": problem.causes,
            "fix": problem.fix,
        })
    });
    let request = &plan.request;
    json!({
        "format": plan.vm.format.name(),
        "name": request.name,
        "vcpus": request.vcpus,
        "memory_bytes": request.memory_bytes,
        "uuid": request.hardware.uuid,
        "firmware": request.firmware,
        "uefi_variables": plan.variables.is_some(),
        "windows": plan.hardware.is_windows,
        "pc": request.hardware.pc,
        "tpm_state": plan.tpm_state.is_some(),
        "guest_agent": request.guest_agent,
        "watchdog": plan.vm.watchdog,
        "labels": request.labels,
        "settings": plan.settings,
        "pool": plan.target.as_ref().map(|target| &target.pool_name),
        "disks": disks.collect::<Vec<_>>(),
        "networks": nics.collect::<Vec<_>>(),
        "losses": losses.collect::<Vec<_>>(),
        "problems": problems.collect::<Vec<_>>(),
        "ready": plan.problems.is_empty(),
    })
}

pub(super) fn text(plan: &Plan<'_>) -> String {
    let request = &plan.request;
    let firmware = match (plan.vm.firmware, plan.variables.is_some()) {
        (Firmware::Bios, _) => "BIOS",
        (Firmware::Uefi, true) => "UEFI, with the source's variables",
        (Firmware::Uefi, false) => "UEFI",
    };
    let disks = plan.disks.iter().zip(&plan.hardware.disks);
    let disks = Vec::from_iter(disks.map(|(planned, (bus, _))| disk_line(planned, *bus)));
    let nics = plan.vm.nics.iter().map(|nic| {
        let attached = attached(plan, &nic.id);
        let network = attached.map_or("no network", |attached| attached.network.as_str());
        let mac = attached.map_or(&nic.mac, |attached| &attached.mac);
        let mac = mac.as_deref().unwrap_or("new MAC address");
        let name = attached.and_then(|attached| attached.interface_name.as_ref());
        let name = name.map(|name| format!(", {name}")).unwrap_or_default();
        format!("{}: {:?} -> {network}, {mac}{name}", nic.id, nic.network)
    });
    let settings = plan.settings.of_vm();
    let settings = settings
        .map(|(setting, value)| format!("{}: {}", setting.option, setting.kind.show(value)));
    let yes = |is_on: bool| if is_on { "yes" } else { "" };
    let pool = plan.target.as_ref().map(|target| target.pool_name.as_str());
    let mut text = Facts::default()
        .add("source", plan.vm.format.name())
        .add("name", &request.name)
        .add("uuid", request.hardware.uuid.as_deref().unwrap_or("new"))
        .add("vcpus", request.vcpus.to_string())
        .add("memory", bytes(request.memory_bytes))
        .add("firmware", firmware)
        .add("machine", describe(request.hardware.pc))
        .add("pool", pool.unwrap_or(""))
        .add("disks", disks.join("\n"))
        .add("networks", nics.collect::<Vec<_>>().join("\n"))
        .add("agent", yes(request.guest_agent))
        .add("watchdog", yes(plan.vm.watchdog))
        .add("labels", labels(&request.labels))
        .add("settings", Vec::from_iter(settings).join("\n"))
        .to_string();
    if !plan.losses.is_empty() {
        let mut table = Table::new(&["NOT CARRIED OVER", "IMPACT", "DETAIL"]);
        for loss in &plan.losses {
            let impact = if loss.major { "major" } else { "minor" };
            table.row(vec![loss.item.clone(), impact.into(), loss.detail.clone()]);
        }
        text.push_str(&format!("\n{table}"));
    }
    text.push('\n');
    for problem in &plan.problems {
        text.push_str(&format!("problem: {problem}\n"));
    }
    let verdict = if plan.problems.is_empty() {
        "can"
    } else {
        "cannot"
    };
    text + &format!(
        "VM {} {verdict} be imported with these options",
        request.name
    )
}

fn attached<'a>(plan: &'a Plan<'_>, id: &str) -> Option<&'a NewNetworkCard> {
    let mut nics = plan.request.networks.iter();
    nics.find(|nic| nic.id.as_deref() == Some(id))
}

fn disk_line(planned: &PlannedDisk<'_>, bus: Option<DiskBus>) -> String {
    let mut parts = vec![match (&planned.open, planned.size_bytes) {
        (Some(open), _) => format!(
            "{}, {}",
            open.image().path.display(),
            open.image().format.name()
        ),
        (None, Some(1..)) => "blank".to_owned(),
        (None, _) => "unavailable".to_owned(),
    }];
    parts.extend(planned.size_bytes.map(bytes));
    parts.extend(bus.map(|bus| bus.to_string()));
    match (planned.disk.cdrom, planned.disk.read_only) {
        (true, _) => parts.push("CD-ROM".to_owned()),
        (false, true) => parts.push("read-only".to_owned()),
        (false, false) => {}
    }
    format!("{}: {}", planned.disk.id, parts.join(", "))
}
