use godwit_proto::frame::{FrameDecoder, Limits, encode_hello};
use godwit_proto::version::VersionRange;

#[test]
fn received_bytes_become_frames() -> Result<(), Box<dyn std::error::Error>> {
    let versions = VersionRange::new(1, 1)?;
    let mut decoder = FrameDecoder::new(Limits {
        versions,
        max_payload_bytes: 1 << 20,
    });
    let mut received = &encode_hello(versions)[..];
    let mut frames = Vec::new();
    while !received.is_empty() {
        let taken = decoder.push(received);
        received = &received[taken..];
        while let Some(frame) = decoder.pop()? {
            frames.push(frame);
        }
    }
    assert_eq!(frames.len(), 1);
    // Fails if the stream has ended inside a frame.
    Ok(decoder.end()?)
}
