//! Runs kvm-unit-tests, and compares the results with QEMU's on the same kind of accelerator.
//! `docs/TESTING.md` lists the variables.

mod device;
mod run;

use std::env::{var, var_os};
use std::fs;
use std::path::PathBuf;

use godwit_testkit::skipped;
use godwit_vmm::processor::ProcessorChoice;

/// A program of the suite's x86-64 build, its number of vCPUs, and its arguments.
type Case = (&'static str, u32, &'static str);

/// `docs/TESTING.md` says why the other programs are excluded.
const CASES: &[Case] = &[
    ("access_test", 1, ""),
    ("apic", 2, ""),
    ("debug", 1, ""),
    ("emulator", 1, ""),
    ("eventinj", 1, ""),
    ("hypercall", 1, ""),
    // These three skip their checks without Hyper-V. The emulated host boots their disks with it.
    ("hyperv_clock", 2, ""),
    ("hyperv_stimer", 2, ""),
    ("hyperv_stimer-direct", 2, "direct"),
    ("idt_test", 1, ""),
    ("ioapic", 4, ""),
    ("kvmclock_test", 2, "100000"),
    ("la57", 1, ""),
    ("lam", 1, ""),
    ("memory", 1, ""),
    ("msr", 1, ""),
    ("pcid", 1, ""),
    ("rdpru", 1, ""),
    ("realmode", 1, ""),
    ("rmap_chain", 1, ""),
    ("setjmp", 1, ""),
    ("sieve", 1, ""),
    ("smap", 1, ""),
    ("smptest", 3, ""),
    ("syscall", 1, ""),
    ("tsc", 1, ""),
    ("tsc_adjust", 1, ""),
    ("umip", 1, ""),
    ("xsave", 1, ""),
];

/// What a program has printed.
struct Report(String);

impl Report {
    fn lines(&self, prefix: &'static str) -> impl Iterator<Item = &str> {
        self.0
            .lines()
            .filter_map(move |line| Some(line.split_once(prefix)?.1.trim()))
    }

    fn passed(&self) -> usize {
        self.lines("PASS: ").count()
    }

    /// The exit status, once the program has ended.
    fn status(&self) -> Option<&str> {
        self.lines("--- DONE: ").next()?.strip_suffix(" ---")
    }

    /// The last line of a program that did not end. The cause follows it.
    fn last_output(&self) -> Option<&str> {
        self.0.lines().rev().skip(1).find(|line| !line.is_empty())
    }

    fn summary(&self) -> String {
        let (failed, status) = (
            self.lines("FAIL: ").count(),
            self.status().unwrap_or("none"),
        );
        format!(
            "{:4} passed, {failed:4} failed, status {status:4}",
            self.passed()
        )
    }

    /// How this result is worse than `baseline`. The names of passed checks cannot be compared, because they depend on the CPU.
    fn regressions(&self, baseline: &Self, is_kvm: bool) -> Vec<String> {
        let is_new = |check: &&str| !baseline.lines("FAIL: ").any(|known| known == *check);
        let mut found: Vec<_> = self
            .lines("FAIL: ")
            .filter(is_new)
            .take(20)
            .map(String::from)
            .collect();
        if self.passed() < baseline.passed() {
            found.push("fewer checks passed".into());
        }
        // Status 1 only repeats that checks have failed.
        let is_complete = match self.status() {
            // A defect of the host's CPU or kernel stops both at the same check.
            None => {
                is_kvm
                    && baseline.passed() > 0
                    && baseline.status().is_none()
                    && self.last_output() == baseline.last_output()
            }
            Some("0") => true,
            Some("1") if self.lines("FAIL: ").next().is_some() => true,
            status => status == baseline.status(),
        };
        if !is_complete {
            found.push(format!(
                "ended early: {}",
                self.0.lines().last().unwrap_or_default()
            ));
        }
        found
    }
}

#[test]
#[ignore = "takes minutes, and needs GODWIT_KVM_UNIT_TESTS, GRUB and QEMU"]
fn every_check_that_passes_under_qemu_passes() {
    let Some(suite) = var_os("GODWIT_KVM_UNIT_TESTS").map(PathBuf::from) else {
        return skipped!("GODWIT_KVM_UNIT_TESTS is not set");
    };
    let temporary = tempfile::tempdir().unwrap();
    let dir = var_os("GODWIT_KUT_DIR").map_or(temporary.path().into(), PathBuf::from);
    fs::create_dir_all(&dir).unwrap();
    let processor =
        var("GODWIT_KUT_PROCESSOR").map_or(ProcessorChoice::Software, |name| name.parse().unwrap());
    let is_kvm = processor == ProcessorChoice::Kvm;
    let qemu = if is_kvm { "qemu-kvm" } else { "qemu" };
    let find = |name: &str| {
        *CASES
            .iter()
            .find(|case| case.0 == name)
            .expect("a known program")
    };
    let cases =
        var("GODWIT_KUT_ONLY").map_or(CASES.to_vec(), |names| names.split(',').map(find).collect());
    let mut regressions = Vec::new();
    for case @ (name, vcpus, _) in cases {
        // Existing files are reused, so that a host without GRUB and QEMU can run the test too.
        let [disk, baseline, log] =
            ["img", qemu, processor.name()].map(|kind| dir.join(name).with_extension(kind));
        if !disk.exists() {
            fs::write(&disk, run::boot_disk(&suite, case)).unwrap();
        }
        if !baseline.exists() {
            fs::write(&baseline, run::on_qemu(&disk, vcpus, processor).0).unwrap();
        }
        let baseline = Report(fs::read_to_string(baseline).unwrap());
        let mut spec = run::spec(&disk, vcpus);
        if is_kvm {
            // The emulated host lacks VME, which every level has.
            spec.cpu_profile = "host".into();
        }
        let report = run::on_godwit(&spec, processor);
        fs::write(log, &report.0).unwrap();
        println!(
            "{name:14} {processor}: {} QEMU: {}",
            report.summary(),
            baseline.summary()
        );
        regressions.extend(
            report
                .regressions(&baseline, is_kvm)
                .iter()
                .map(|what| format!("{name}: {what}")),
        );
    }
    assert!(regressions.is_empty(), "{regressions:#?}");
}
