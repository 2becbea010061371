//! `godwit run --cdrom`: a system that nobody here wrote starts from its CD by UEFI, and is seen and typed at by VNC.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;

use godwit_testkit::{Load, claim, observed, until};

use crate::support::{PATIENCE, Running, say_skipped};

/// Of the packages memtest86+ and ovmf.
const CD: &str = "/usr/lib/memtest86+/memtest86+x64.iso";
const FIRMWARE: &str = "/usr/share/OVMF/OVMF_CODE_4M.fd";
/// The symbol of the key (X11, `keysymdef.h`).
const ESCAPE: u16 = 0xff1b;

/// A viewer without encodings, so that it gets the picture pixel by pixel.
struct Viewer {
    stream: TcpStream,
    width: u16,
    height: u16,
}

impl Viewer {
    fn connect(port: &str) -> Self {
        let stream = TcpStream::connect(format!("127.0.0.1:{port}")).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        let mut viewer = Self {
            stream,
            width: 0,
            height: 0,
        };
        let version: [u8; 12] = viewer.read();
        viewer.send(&version);
        assert_eq!(viewer.read(), [1, 1]);
        viewer.send(&[1]);
        assert_eq!(viewer.read(), [0; 4]);
        viewer.send(&[1]);
        let hello: [u8; 24] = viewer.read();
        viewer.width = u16::from_be_bytes([hello[0], hello[1]]);
        viewer.height = u16::from_be_bytes([hello[2], hello[3]]);
        viewer.skip(u32::from_be_bytes([hello[20], hello[21], hello[22], hello[23]]).into());
        viewer
    }

    fn read<const N: usize>(&mut self) -> [u8; N] {
        let mut bytes = [0; N];
        self.stream.read_exact(&mut bytes).unwrap();
        bytes
    }

    fn skip(&mut self, length: u64) -> Vec<u8> {
        let mut bytes = vec![0; length as usize];
        self.stream.read_exact(&mut bytes).unwrap();
        bytes
    }

    fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).unwrap();
    }

    fn press(&mut self, key: u16) {
        let [high, low] = key.to_be_bytes();
        self.send(&[4, 1, 0, 0, 0, 0, high, low]);
        self.send(&[4, 0, 0, 0, 0, 0, high, low]);
    }

    /// How many pixels of the whole picture have this colour, as blue, green and red.
    fn count(&mut self, colour: [u8; 3]) -> usize {
        self.send(&[3, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        let [_, _, high, low] = self.read();
        let areas = u16::from_be_bytes([high, low]);
        (0..areas)
            .map(|_| {
                let head: [u8; 12] = self.read();
                let side = |at| u64::from(u16::from_be_bytes([head[at], head[at + 1]]));
                let pixels = self.skip(side(4) * side(6) * 4);
                let pixels = pixels.as_chunks::<4>().0.iter();
                pixels.filter(|pixel| pixel[..3] == colour).count()
            })
            .sum()
    }
}

#[test]
fn a_system_on_a_cd_is_seen_and_typed_at() {
    if let Some(missing) = [CD, FIRMWARE]
        .into_iter()
        .find(|path| !Path::new(path).exists())
    {
        return say_skipped(&format!("{missing} is not installed"));
    }
    let dir = tempfile::tempdir().unwrap();
    let args =
        format!("run --cdrom {CD} --memory 128M --processor software --screen=0 --no-reboot");
    claim(Load::BUSY);
    let mut guest = Running::start(dir.path(), &args);
    guest.line("BdsDxe: starting");
    let said = guest.said();
    let port = said.trim_end().rsplit(':').next().unwrap();
    // Firmware's own picture is larger.
    let mut viewer = until("the system sets its video mode", || {
        let viewer = Viewer::connect(port);
        let size = (viewer.width, viewer.height);
        observed(size == (640, 480), size).map(|()| viewer)
    });
    until("it shows text", || viewer.count([0xaa; 3]) >= 1000);
    // The key with which its user leaves it, and it restarts the machine.
    viewer.press(ESCAPE);
    let end = guest.end();
    assert!(end.stderr.contains("guest requested a reset"), "{end:?}");
}
