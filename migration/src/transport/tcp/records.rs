//! Splits an established TLS 1.3 stream into records, which rustls decrypts in place. No I/O.
//!
//! A connection of rustls copies each record after decrypting it. This uses its interface for kernel TLS instead, which leaves
//! the framing, key updates and the closing alert to the caller (RFC 8446, sections 4.6.3, 5.2 and 6.1).

use std::io;

use bytes::{Bytes, BytesMut};
use rustls::crypto::cipher::{InboundOpaqueMessage, MessageDecrypter};
use rustls::kernel::KernelConnection;
use rustls::server::{ServerConnectionData, UnbufferedServerConnection};
use rustls::{ConnectionTrafficSecrets, ContentType, ProtocolVersion};

/// The type and version of every protected record. Its length follows in two bytes.
const PREFIX: [u8; 3] = [23, 3, 3];
const HEADER_BYTES: usize = 5;
const MAX_CIPHERTEXT_BYTES: usize = (1 << 14) + 256;

/// The content of a record.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Record {
    Data(Bytes),
    /// The peer has ended the stream.
    End,
}

/// The receiving half of a connection.
pub(super) struct Records {
    keys: KernelConnection<ServerConnectionData>,
    decrypter: Box<dyn MessageDecrypter>,
    sequence: u64,
}

impl Records {
    /// Takes over from `tls`, which has completed its handshake.
    pub(super) fn new(tls: UnbufferedServerConnection) -> io::Result<Self> {
        let (secrets, keys) = tls
            .dangerous_into_kernel_connection()
            .map_err(io::Error::other)?;
        let (sequence, secrets) = secrets.rx;
        Ok(Self {
            decrypter: decrypter(&keys, secrets)?,
            keys,
            sequence,
        })
    }

    /// Takes records from the front of `input` up to the next one with content. `None` if that is incomplete. After an error
    /// the connection is unusable.
    pub(super) fn next(&mut self, input: &mut BytesMut) -> io::Result<Option<Record>> {
        while let Some(&[prefix @ .., high, low]) = input.first_chunk::<HEADER_BYTES>() {
            let length = usize::from(u16::from_be_bytes([high, low]));
            if prefix != PREFIX || length > MAX_CIPHERTEXT_BYTES {
                return Err(io::Error::other("invalid TLS record header"));
            }
            if input.len() < HEADER_BYTES + length {
                break;
            }
            let mut record = input.split_to(HEADER_BYTES + length);
            let opaque = InboundOpaqueMessage::new(
                ContentType::ApplicationData,
                ProtocolVersion::TLSv1_2,
                &mut record[HEADER_BYTES..],
            );
            let plain = self.decrypter.decrypt(opaque, self.sequence);
            let plain = plain.map_err(io::Error::other)?;
            self.sequence += 1;
            match (plain.typ, plain.payload) {
                (ContentType::ApplicationData, []) => {
                    return Err(io::Error::other("empty TLS record"));
                }
                (ContentType::ApplicationData, data) => {
                    let data = data.as_ptr_range();
                    let record = record.freeze();
                    let offset = |at: *const u8| at.addr() - record.as_ptr().addr();
                    let data = record.slice(offset(data.start)..offset(data.end));
                    return Ok(Some(Record::Data(data)));
                }
                // close_notify.
                (ContentType::Alert, [_, 0]) => return Ok(Some(Record::End)),
                // KeyUpdate. It needs no reply, because this side sends nothing after the handshake.
                (ContentType::Handshake, [24, 0, 0, 1, 0 | 1]) => {
                    let (sequence, secrets) =
                        self.keys.update_rx_secret().map_err(io::Error::other)?;
                    (self.decrypter, self.sequence) = (decrypter(&self.keys, secrets)?, sequence);
                }
                (kind, _) => {
                    return Err(io::Error::other(format!("unexpected TLS record: {kind:?}")));
                }
            }
        }
        Ok(None)
    }
}

fn decrypter(
    keys: &KernelConnection<ServerConnectionData>,
    secrets: ConnectionTrafficSecrets,
) -> io::Result<Box<dyn MessageDecrypter>> {
    use ConnectionTrafficSecrets::{Aes128Gcm, Aes256Gcm, Chacha20Poly1305};
    match (keys.negotiated_cipher_suite().tls13(), secrets) {
        (
            Some(suite),
            Aes128Gcm { key, iv } | Aes256Gcm { key, iv } | Chacha20Poly1305 { key, iv },
        ) => Ok(suite.aead_alg.decrypter(key, iv)),
        _ => Err(io::Error::other("unsupported TLS cipher suite")),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::sync::Arc;

    use rustls::ClientConnection;
    use tokio::net::TcpListener;

    use super::super::{ALPN, connect, handshake, server_config};
    use super::*;
    use crate::transport::Identity;
    use crate::transport::config::{client_tls, provider};
    use crate::transport::verify::PinnedTarget;

    /// Both ends after a handshake. The sender is an ordinary connection of rustls.
    async fn pair() -> (ClientConnection, Records) {
        let [source, target] = [(); 2].map(|()| Identity::generate().unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let pin = Arc::new(PinnedTarget::new(provider(), target.fingerprint()));
        let config = Arc::new(client_tls(&source, pin, ALPN).unwrap());
        let client = connect::handshake(listener.local_addr().unwrap(), config, [1; 32]);
        let server = async {
            let (mut stream, _) = listener.accept().await?;
            let config = server_config(&target).unwrap();
            handshake::accept(&mut stream, config, source.fingerprint()).await
        };
        let ((_, client), (records, _)) = tokio::try_join!(client, server).unwrap();
        (client, records)
    }

    /// The ciphertext for `data` and whatever else is pending.
    fn encrypt(client: &mut ClientConnection, data: &[u8]) -> Vec<u8> {
        client.writer().write_all(data).unwrap();
        let mut wire = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut wire).unwrap();
        }
        wire
    }

    #[tokio::test]
    async fn data_arrives_across_key_updates_until_the_stream_is_closed() {
        let (mut client, mut records) = pair().await;
        let data: Vec<u8> = (0..40_000).map(|at| (at % 251) as u8).collect();
        let mut wire = Vec::new();
        for _ in 0..3 {
            wire.extend(encrypt(&mut client, &data));
            client.refresh_traffic_keys().unwrap();
        }
        client.send_close_notify();
        wire.extend(encrypt(&mut client, &[]));
        let (mut input, mut received, mut ends) = (BytesMut::new(), Vec::new(), 0);
        for piece in wire.chunks(3) {
            input.extend_from_slice(piece);
            match records.next(&mut input).unwrap() {
                Some(Record::Data(data)) => received.extend(data),
                Some(Record::End) => ends += 1,
                None => {}
            }
        }
        assert!(received == data.repeat(3) && input.is_empty() && ends == 1);
    }

    #[tokio::test]
    async fn altered_replayed_reordered_and_unprotected_records_are_rejected() {
        type Forge = fn(Vec<u8>, Vec<u8>) -> Vec<u8>;
        let forgeries: [(Forge, usize); 5] = [
            (|one, _| [&one[..6], &[!one[6]], &one[7..]].concat(), 0),
            (|one, _| one.repeat(2), 1),
            (|one, two| [two, one].concat(), 0),
            // close_notify in plaintext.
            (|_, _| vec![21, 3, 3, 0, 2, 1, 0], 0),
            (|_, _| vec![23, 3, 3, 0xff, 0xff], 0),
        ];
        for (forge, genuine) in forgeries {
            let (mut client, mut records) = pair().await;
            let wire = forge(encrypt(&mut client, b"one"), encrypt(&mut client, b"two"));
            let mut input = BytesMut::from(&wire[..]);
            for _ in 0..genuine {
                let record = records.next(&mut input).unwrap();
                assert_eq!(record, Some(Record::Data(Bytes::from_static(b"one"))));
            }
            records.next(&mut input).unwrap_err();
        }
    }
}
