//! Hyper-V enlightenments and kvm-unit-tests, on the KVM of the emulated host.

use std::path::{Path, PathBuf};
use std::time::Duration;

use godwit_chaos_tests::nested::image::{GUEST_INITRD, GUEST_KERNEL};
use godwit_chaos_tests::nested::vmm::GODWIT;
use godwit_chaos_tests::nested::{Assets, Carried, Host, HostSpec};

use super::scripts::run_in_new_host;
use super::{
    VMM_TESTS, all_passed, available, built, chain, godwit_binary, program, say, skipped, vmm_tests,
};

const SCRIPT: &str = "/opt/godwit/hyperv.sh";
const SEABIOS: &str = "/usr/share/seabios";
const LIMIT: Duration = Duration::from_secs(900);
/// Programs of kvm-unit-tests that the emulated host does not run. `docs/TESTING.md` says why.
const TOO_SLOW: [&str; 2] = ["access_test", "apic"];

#[test]
#[ignore = "boots an emulated host, which is slow"]
fn linux_keeps_its_enlightenments_across_migrations_resets_and_hot_plug() {
    let mut spec = HostSpec::new("hyperv");
    spec.content.programs.push(carried(vmm_tests(), VMM_TESTS));
    let Some(assets) = prepare(&mut spec) else {
        return;
    };
    let run = |command: &str| run_in_new_host(&assets, &spec, command, LIMIT);
    let output = run(&format!("{VMM_TESTS} --ignored kvm::hyperv"));
    assert!(all_passed(&output));
    for part in ["standalone", "cluster"] {
        run(&format!(
            "sh {SCRIPT} {GODWIT} {part} {GUEST_KERNEL} {GUEST_INITRD}"
        ));
    }
}

/// The baseline is QEMU on the same KVM, because the host's emulated CPU fails some checks under any VMM.
#[test]
#[ignore = "boots an emulated host, and needs the disks that `.ci/run kvm_unit_tests` leaves in GODWIT_KUT_DIR"]
fn the_programs_of_kvm_unit_tests_pass_as_under_qemu() {
    let Some(mut spec) = with_suite("kvm-unit-tests") else {
        return;
    };
    let names = std::env::var("GODWIT_KUT_ONLY").unwrap_or_else(|_| {
        let files = spec.content.files.iter();
        let mut names: Vec<_> = files
            .filter_map(|file| file.to.strip_prefix("/suite/")?.strip_suffix(".img"))
            .filter(|name| !name.starts_with("hyperv_") && !TOO_SLOW.contains(name))
            .collect();
        names.sort_unstable();
        names.join(",")
    });
    let tests = program(&built(&["--test", "vmm"]), |target| target["name"] == "vmm");
    spec.content.programs.push(carried(tests, VMM_TESTS));
    spec.content.qemu = true;
    let Some(mut host) = boot(spec.clone()) else {
        return;
    };
    let mut failed = Vec::new();
    for name in names.split(',') {
        let command = format!(
            "ln -sf qemu /bin/qemu-system-x86_64; \
             GODWIT_KVM_UNIT_TESTS=/suite GODWIT_KUT_DIR=/suite GODWIT_KUT_PROCESSOR=kvm GODWIT_KUT_ONLY={name} \
             {VMM_TESTS} --ignored --nocapture --quiet every_check_that_passes_under_qemu || \
             diff /suite/{name}.qemu-kvm /suite/{name}.kvm"
        );
        let output = match host.run(&command, LIMIT) {
            Ok(output) => output.text(),
            // The program `emulator` sometimes trips an assertion in the QEMU that emulates the host.
            Err(error) => {
                host = boot(spec.clone()).expect("the assets were available before");
                format!("{name}: {}", chain(&error))
            }
        };
        say(&output);
        if !output.contains("test result: ok. 1 passed") {
            failed.push(name);
        }
    }
    assert!(failed.is_empty(), "worse than under QEMU: {failed:?}");
}

#[test]
#[ignore = "boots an emulated host, and needs the disks that `.ci/run kvm_unit_tests` leaves in GODWIT_KUT_DIR"]
fn the_programs_of_kvm_unit_tests_pass_across_migrations() {
    let Some(mut spec) = with_suite("hyperv-unit-tests") else {
        return;
    };
    let Some(assets) = prepare(&mut spec) else {
        return;
    };
    let run = |command: &str| run_in_new_host(&assets, &spec, command, LIMIT);
    for name in ["clock", "stimer", "stimer-direct"] {
        run(&format!(
            "sh {SCRIPT} {GODWIT} unit_test /suite/hyperv_{name}.img"
        ));
    }
}

/// A host with SeaBIOS and the disks of kvm-unit-tests, but without the results from this machine.
fn with_suite(name: &str) -> Option<HostSpec> {
    let Some(dir) = std::env::var_os("GODWIT_KUT_DIR") else {
        skipped("GODWIT_KUT_DIR is not set");
        return None;
    };
    let mut spec = HostSpec::new(name);
    let files = &mut spec.content.files;
    files.extend(files_in(dir.as_ref(), "/suite"));
    files.retain(|file| file.from.extension() == Some("img".as_ref()));
    files.extend(files_in(SEABIOS.as_ref(), SEABIOS));
    Some(spec)
}

fn prepare(spec: &mut HostSpec) -> Option<Assets> {
    let assets = available(Assets::fetch())?;
    spec.cpus = 1;
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/nested/hyperv.sh");
    spec.content.files.push(carried(script.into(), SCRIPT));
    spec.content.programs.push(carried(godwit_binary(), GODWIT));
    Some(assets)
}

fn boot(mut spec: HostSpec) -> Option<Host> {
    let assets = prepare(&mut spec)?;
    Some(Host::boot(&assets, &spec).unwrap_or_else(|error| panic!("{}", chain(&error))))
}

fn carried(from: PathBuf, to: &str) -> Carried {
    Carried {
        from,
        to: to.into(),
    }
}

fn files_in(dir: &Path, to: &str) -> Vec<Carried> {
    let entries =
        std::fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    let files = entries.flatten().filter(|entry| entry.path().is_file());
    files
        .map(|file| carried(file.path(), &format!("{to}/{}", file.file_name().display())))
        .collect()
}
