//! The least that an encrypted migration can cost with `ring`: one copy at the source, and none at the target.
//!
//! The source encrypts each record in a buffer that stays in the cache. The target receives it over TCP straight into new huge
//! pages, and decrypts it there. The key is fixed, and nothing is negotiated.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use memmap2::{Advice, MmapMut};
use ring::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use rustix::time::{ClockId, clock_gettime};

use super::super::{BenchError, failed};
use super::link::{End, Link};
use super::warm::touch_free_memory;

const RECORD_BYTES: usize = 128 << 10;
const TIMEOUT: Duration = Duration::from_secs(30);

/// Copies `bytes` over the link. Returns the time, and the CPU seconds of the source and of the target.
pub(super) fn copy(link: &Link, bytes: &[u8]) -> Result<(Duration, [f64; 2]), BenchError> {
    let mut content = huge_pages(bytes.len()).map_err(failed("allocate memory"))?;
    content.copy_from_slice(bytes);
    let mut received = huge_pages(bytes.len()).map_err(failed("allocate memory"))?;
    let (source, target) = connect(link)?;
    let mut memory = touch_free_memory(bytes.len() as u64)?;
    memory.start_releasing()?;
    let copied = memory.release_during(|| {
        std::thread::scope(|scope| {
            let began = Instant::now();
            let threads = [
                scope.spawn(|| send(source, &content).map(|()| thread_seconds())),
                scope.spawn(|| receive(target, &mut received).map(|()| thread_seconds())),
            ];
            let [source, target] = threads.map(|one| one.join().expect("copying does not panic"));
            io::Result::Ok((began.elapsed(), [source?, target?]))
        })
    });
    copied.map_err(failed("copy over TCP"))
}

fn huge_pages(bytes: usize) -> io::Result<MmapMut> {
    let memory = MmapMut::map_anon(bytes)?;
    memory.advise(Advice::HugePage)?;
    Ok(memory)
}

fn connect(link: &Link) -> Result<(TcpStream, TcpStream), BenchError> {
    let failed = failed("connect over TCP");
    let listen = || TcpListener::bind((End::Target.address(), 0));
    let listener = link.host(End::Target).within(listen)?.map_err(&failed)?;
    let connect = || TcpStream::connect_timeout(&listener.local_addr()?, TIMEOUT);
    let stream = link.host(End::Source).within(connect)?.map_err(&failed)?;
    Ok((stream, listener.accept().map_err(&failed)?.0))
}

fn thread_seconds() -> f64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

fn key() -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&AES_128_GCM, &[7; 16]).expect("a key of 16 bytes"))
}

fn nonce(record: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[..8].copy_from_slice(&record.to_le_bytes());
    Nonce::assume_unique_for_key(bytes)
}

fn send(mut stream: TcpStream, content: &[u8]) -> io::Result<()> {
    stream.set_write_timeout(Some(TIMEOUT))?;
    let (key, mut buffer) = (key(), Vec::new());
    for (number, record) in (0..).zip(content.chunks(RECORD_BYTES)) {
        record.clone_into(&mut buffer);
        key.seal_in_place_append_tag(nonce(number), Aad::empty(), &mut buffer)
            .map_err(|_| io::Error::other("cannot encrypt a record"))?;
        stream.write_all(&buffer)?;
    }
    Ok(())
}

fn receive(mut stream: TcpStream, memory: &mut [u8]) -> io::Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let (key, mut tag) = (key(), [0; 16]);
    for (number, record) in (0..).zip(memory.chunks_mut(RECORD_BYTES)) {
        stream.read_exact(record)?;
        stream.read_exact(&mut tag)?;
        key.open_in_place_separate_tag(nonce(number), Aad::empty(), tag.into(), record, 0..)
            .map_err(|_| io::Error::other("a record is damaged"))?;
    }
    Ok(())
}
