//! Guests that boot through the distribution's SeaBIOS.

mod vga;

use std::path::Path;
use std::time::{Duration, Instant};

use godwit_proto::codes::ErrorCode;
use godwit_proto::guest::{DiskSpec, GuestSpec, Kernel};
use godwit_testkit::skipped;
use godwit_vmm::devices::terminal::InputPort;
use godwit_vmm::guest::{Attachments, Guest, GuestEvent, Shown, open_files};
use godwit_vmm::processor::ProcessorChoice;

use crate::support::{PATIENCE, Tape, firmware_spec, refusal, restore};

mod sata;

const BIOS: &str = "/usr/share/seabios/bios-256k.bin";
const UUID: &str = "00112233-4455-6677-8899-aabbccddeeff";
const GRUB: &str = "/usr/lib/grub-rescue/grub-rescue-cdrom.iso";
const IPXE: &str = "/usr/lib/ipxe/ipxe.iso";

/// A boot sector that waits for a key and for 10 ms, prints the key and its own last byte, and starts again. After `r` it
/// jumps to the reset vector instead.
const ECHO: &[&[u8]] = &[
    b"\xfb\xb8\x3e\x0e\xcd\x10", // sti; mov ax, 0x0e00 | '>'; int 0x10
    b"\x31\xc0\xcd\x16\x3c\x72\x75\x05", // next: xor ax, ax; int 0x16; cmp al, 'r'; jne wait
    b"\xea\xf0\xff\x00\xf0",     // jmp f000:fff0
    b"\x50\xb4\x86\x31\xc9\xba\x10\x27\xcd\x15", // wait: push ax; mov ah, 0x86; xor cx, cx; mov dx, 10000; int 0x15
    b"\x58\xb4\x0e\xcd\x10",                     // pop ax; mov ah, 0x0e; int 0x10
    b"\x2e\xa0\xfd\x7d\xcd\x10\xeb\xdc",         // mov al, cs:[0x7dfd]; int 0x10; jmp next
];

struct Pc {
    guest: Guest,
    output: Tape,
    timeout: Duration,
    processor: ProcessorChoice,
    /// Whether the guest is handed over to a new machine again and again while it runs.
    is_restless: bool,
}

impl Pc {
    fn start(spec: &GuestSpec) -> Self {
        Self::start_on(spec, processor())
    }

    fn start_on(spec: &GuestSpec, processor: ProcessorChoice) -> Self {
        let output = Tape::default();
        let attachments = Attachments {
            processor,
            ..attachments(spec, &output)
        };
        let guest = Guest::build(spec, attachments).unwrap();
        guest.resume().unwrap();
        Self {
            guest,
            output,
            timeout: PATIENCE,
            processor,
            is_restless: false,
        }
    }

    /// Moves the state to a new machine, as a migration does.
    fn hand_over(&mut self) {
        self.guest.pause().unwrap();
        let spec = self.guest.spec();
        let attachments = Attachments {
            inherited: Some(self.guest.inherited().unwrap()),
            processor: self.processor,
            ..attachments(&spec, &self.output)
        };
        let target = Guest::build_waiting(&spec, attachments).unwrap();
        target.take_state(&self.guest.save().unwrap()).unwrap();
        self.guest.relinquish().unwrap();
        target.resume().unwrap();
        self.guest = target;
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.output.0.lock().unwrap()).into_owned()
    }

    fn wait_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        let deadline = Instant::now() + self.timeout;
        // A handover restarts the timer's period of 55 ms, so some intervals must be longer than that.
        let mut intervals = [2, 5, 10, 80]
            .map(Duration::from_millis)
            .into_iter()
            .cycle();
        while !is_done(self) {
            let event = self
                .guest
                .wait(Some(Instant::now() + intervals.next().unwrap()));
            let is_running = event.is_none() && Instant::now() < deadline;
            assert!(is_running, "no {what:?}: {event:?} after {:?}", self.text());
            if self.is_restless {
                self.hand_over();
            }
        }
    }

    /// Waits for `text` on the serial port, and drops the output up to there.
    fn expect(&mut self, text: &str) {
        let find = |pc: &Self| {
            let (ends, plain) = without_escapes(&pc.output.0.lock().unwrap());
            let mut windows = plain.windows(text.len());
            windows
                .position(|window| window == text.as_bytes())
                .map(|start| ends[start + text.len() - 1])
        };
        self.wait_until(text, |pc| find(pc).is_some());
        let end = find(self).unwrap();
        self.output.0.lock().unwrap().drain(..end);
    }

    fn type_in(&self, text: &str) {
        assert_eq!(self.guest.serial().offer(text.as_bytes()), text.len());
    }

    fn event(&self) -> GuestEvent {
        let event = self.guest.wait(Some(Instant::now() + self.timeout));
        event.unwrap_or_else(|| panic!("still running after {:?}", self.text()))
    }

    /// The characters in the memory of a VGA's text mode.
    fn text_memory(&self) -> String {
        let mut cells = [0; 80 * 25 * 2];
        self.guest.ram().read(0xb_8000, &mut cells).unwrap();
        cells
            .iter()
            .step_by(2)
            .map(|&byte| char::from(byte))
            .collect()
    }
}

/// A KVM without hardware virtualization, such as PVM, emulates too few instructions for these boot loaders.
fn processor() -> ProcessorChoice {
    let cpus = std::fs::read_to_string("/proc/cpuinfo").unwrap();
    match cpus
        .split_whitespace()
        .any(|flag| matches!(flag, "vmx" | "svm"))
    {
        true => ProcessorChoice::Auto,
        false => ProcessorChoice::Software,
    }
}

fn attachments(spec: &GuestSpec, output: &Tape) -> Attachments {
    Attachments {
        serial: Box::new(output.clone()),
        files: open_files(spec),
        processor: processor(),
        ..Attachments::default()
    }
}

/// A guest with `disks`, by ID and path; `None` if one of the files is missing.
pub(crate) fn spec(disks: &[(&str, &str)]) -> Option<GuestSpec> {
    let mut paths = disks.iter().map(|(_, path)| *path).chain([BIOS]);
    if let Some(missing) = paths.find(|path| !Path::new(path).exists()) {
        skipped!("{missing} is not installed");
        return None;
    }
    let mut spec = firmware_spec(Kernel::Bios, BIOS);
    let disk = |&(id, path): &(&str, &str)| DiskSpec {
        read_only: id.starts_with("cdrom"),
        discard: false,
        ..DiskSpec::new(id, path)
    };
    spec.disks = disks.iter().map(disk).collect();
    Some(spec)
}

/// Creates a disk with [`ECHO`], whose last byte is `name`.
fn echo_disk(dir: &Path, name: char) -> String {
    let mut disk = ECHO.concat();
    disk.resize(509, 0);
    disk.extend([name as u8, 0x55, 0xaa]);
    disk.resize(1 << 20, 0);
    let path = dir.join(name.to_string());
    std::fs::write(&path, disk).unwrap();
    path.to_str().unwrap().into()
}

/// The bytes outside escape sequences, and where each ends in `output`. At each tick of its timer, the BIOS moves the cursor,
/// also in the middle of a word, and to the first column with a carriage return.
fn without_escapes(output: &[u8]) -> (Vec<usize>, Vec<u8>) {
    let mut is_escaped = false;
    let plain = (1_usize..).zip(output.iter().copied()).filter(|(_, byte)| {
        let is_plain = !is_escaped && *byte != 0x1b;
        is_escaped = !is_plain && !byte.is_ascii_alphabetic();
        is_plain && *byte != b'\r'
    });
    plain.unzip()
}

#[test]
fn a_word_is_found_across_cursor_movements() {
    let (ends, plain) = without_escapes(b"g\r\x1b[09;02Hru\x1b[09;04Hb>");
    assert_eq!(plain, b"grub>");
    assert_eq!(ends, [1, 11, 12, 21, 22]);
}

#[test]
fn the_first_disk_boots_and_survives_handovers_a_snapshot_and_a_reset() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b] = ['A', 'B'].map(|name| echo_disk(dir.path(), name));
    let Some(mut spec) = spec(&[("b", &b), ("a", &a)]) else {
        return;
    };
    // The order of the list counts, and not that of the slots.
    let slots = spec.devices().unwrap();
    spec.disks.reverse();
    spec.slots = spec.device_set().keep(&slots).unwrap();
    spec.vcpus = 2;
    spec.uuid = Some(UUID.parse().unwrap());
    let mut pc = Pc::start(&spec);
    pc.is_restless = true;
    pc.expect("SeaBIOS");
    pc.expect(UUID);
    pc.expect(">");
    pc.type_in("x");
    pc.expect("xA");
    let screen = pc.guest.screen().unwrap();
    let mut pixels = Vec::new();
    assert_eq!(screen.copy(&mut pixels), Shown::Picture(1024, 768));
    assert!(pixels.iter().any(|&byte| byte != 0), "the screen is blank");
    // The key Q.
    screen.send_key(&[0x10, 0x90]);
    pc.expect("qA");

    let snapshot = dir.path().join("snapshot");
    pc.guest.snapshot(&snapshot).unwrap();
    pc.guest.pause().unwrap();
    pc.guest.relinquish().unwrap();
    let attachments = attachments(&spec, &pc.output);
    pc.guest = restore(&snapshot, false, attachments).unwrap();
    pc.guest.resume().unwrap();
    pc.is_restless = false;
    pc.type_in("y");
    pc.expect("yA");
    pc.type_in("r");
    assert!(matches!(pc.event(), GuestEvent::Reset));
    pc.guest.reset().unwrap();
    pc.expect("SeaBIOS");
    pc.expect(">");
}

#[test]
fn grub_boots_from_a_cd_after_an_empty_disk_and_powers_off() {
    let empty = tempfile::NamedTempFile::new().unwrap();
    empty.as_file().set_len(1 << 20).unwrap();
    let Some(spec) = spec(&[("system", empty.path().to_str().unwrap()), ("cdrom0", GRUB)]) else {
        return;
    };
    let mut pc = Pc::start(&spec);
    pc.expect("Booting from Hard Disk");
    pc.expect("Booting from DVD/CD");
    pc.expect("GRUB");
    pc.expect("command-line");
    pc.hand_over();
    pc.type_in("c");
    pc.expect("grub>");
    pc.type_in("halt\r");
    assert!(matches!(pc.event(), GuestEvent::PowerOff));
}

#[test]
fn ipxe_boots_from_a_cd_and_gives_up_without_a_nic() {
    let Some(spec) = spec(&[("cdrom0", IPXE)]) else {
        return;
    };
    let mut pc = Pc::start(&spec);
    pc.expect("Features:");
    // It runs in a 32-bit segment whose base is not zero.
    pc.hand_over();
    pc.expect("No more network devices");
}

fn assert_memtest_passes_its_first_tests(iso: &str) {
    let Some(spec) = spec(&[("cdrom0", iso)]) else {
        return;
    };
    let mut pc = Pc::start(&spec);
    // One test can pass between two looks at the screen, so any later one counts too.
    pc.wait_until("test 2", |pc| {
        let text = pc.text_memory();
        (2..10).any(|number| text.contains(&format!("#{number} ")))
    });
    let text = pc.text_memory();
    assert!(text.contains("Errors: 0"), "{text}");
}

#[test]
fn memtest_passes_its_first_tests_with_64_bits() {
    assert_memtest_passes_its_first_tests("/usr/lib/memtest86+/memtest86+x64.iso");
}

#[test]
fn memtest_passes_its_first_tests_with_32_bits() {
    assert_memtest_passes_its_first_tests("/usr/lib/memtest86+/memtest86+ia32.iso");
}

#[test]
fn a_file_that_is_no_bios_is_rejected() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let spec = firmware_spec(Kernel::Bios, &file);
    for len in [0, 100, 128 << 10, 1 << 20] {
        file.as_file().set_len(len).unwrap();
        let error = refusal(&spec);
        assert_eq!(error.code(), ErrorCode::KernelImage);
        assert!(error.to_string().contains("not a BIOS image"), "{error}");
    }
}

#[test]
#[ignore = "takes minutes, and needs GODWIT_MBR_IMAGE from chaos-tests/nested/mbr-image.sh"]
fn debian_boots_from_a_disk_with_an_mbr_and_shuts_down() {
    let Some(image) = std::env::var_os("GODWIT_MBR_IMAGE") else {
        return skipped!("GODWIT_MBR_IMAGE is not set");
    };
    let dir = tempfile::tempdir().unwrap();
    let copy = dir.path().join("disk");
    std::fs::copy(image, &copy).unwrap();
    let Some(mut spec) = spec(&[("system", copy.to_str().unwrap())]) else {
        return;
    };
    (spec.memory.size_bytes, spec.vcpus, spec.rng) = (512 << 20, 2, true);
    let mut pc = Pc::start(&spec);
    pc.timeout = Duration::from_secs(300);
    pc.expect("Loading initial ramdisk");
    pc.hand_over();
    pc.expect("login:");
    pc.hand_over();
    pc.guest.press_power_button().unwrap();
    assert!(matches!(pc.event(), GuestEvent::PowerOff));
}
