//! Streams the content of a volume at one moment, or files in a backup. The stream ends with a size only if all of it was valid.

use std::sync::Arc;

use godwit_control_plane::state::{JobPlace, State, VolumeSource};
use godwit_peers::peers::Duplex;
use godwit_proto::api::{EXPORT_FAILED, Failure};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::VolumeId;
use godwit_storage::JobAccess;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncWriteExt, DuplexStream, WriteHalf, copy, duplex, sink, split};
use tokio::net::unix::pipe;

use super::attempt::interrupted;
use super::protocol::{Order, Outcome};
use super::worker_process::Worker;
use super::{Jobs, other_error};

const BUFFER_BYTES: usize = 1 << 20;

fn source_of(state: &State, volume: VolumeId) -> Option<VolumeSource> {
    state.source_of_volume(state.volume(volume)?)
}

impl Jobs {
    pub(super) async fn export(
        self: &Arc<Self>,
        volume: VolumeId,
    ) -> Result<Box<dyn Duplex>, CodedError> {
        let permit = self.permit()?;
        self.log.linearize().await?;
        let source = self.log.with_state(|state| {
            state
                .volume(volume)
                .filter(|volume| state.place_of_volume(volume) == JobPlace::On(self.me))?;
            source_of(state, volume)
        });
        let source = source.ok_or_else(interrupted)?;
        let mut workspace = self.workspace()?;
        let order = match &source.guest {
            Some((guest, state)) if state.is_running => {
                let mut volumes = state.template.volumes.iter();
                let index = volumes.position(|disk| disk.volume == volume);
                let index = index.ok_or_else(interrupted)?;
                let disks = self.disks_of_guest(*guest, state, &mut workspace).await?;
                Order::Export(disks, index)
            }
            _ => {
                let volumes = vec![(String::new(), volume)];
                let disks = self.disks(volumes, JobAccess::Read, &mut workspace).await?;
                Order::Export(disks, 0)
            }
        };
        let worker = Worker::start(self, &order).await?;
        let (jobs, (own, other)) = (self.clone(), duplex(BUFFER_BYTES));
        tokio::spawn(async move {
            let ((mut from_client, mut own), mut ignored) = (split(own), sink());
            let passed = tokio::select! {
                passed = jobs.pass_on(worker, &mut own, volume, &source) => passed,
                // A worker that reads zeros or hangs writes nothing, and so would not notice that the client has left.
                _ = copy(&mut from_client, &mut ignored) => return,
            };
            // The client may have left.
            let _ = own.write_all(&last_part(passed)).await;
            drop((permit, workspace));
        });
        Ok(Box::new(other))
    }

    /// Streams the output of an [`Order::Files`].
    pub(super) async fn export_files(
        self: &Arc<Self>,
        order: &Order,
        is_member: bool,
    ) -> Result<DuplexStream, CodedError> {
        let permit = self.permit()?;
        let worker = Worker::start(self, order).await?;
        let (jobs, (own, other)) = (self.clone(), duplex(BUFFER_BYTES));
        tokio::spawn(async move {
            let ((mut from_client, mut own), mut ignored) = (split(own), sink());
            let relayed = tokio::select! {
                relayed = relay::<Option<Failure>>(&jobs, worker, &mut own) => relayed,
                _ = copy(&mut from_client, &mut ignored) => return,
            };
            let result = match relayed {
                Ok((Some(failure), _)) => Err(failure.into()),
                Ok((None, copied)) => copied.map(|()| 0).map_err(other_error),
                Err(error) if is_member => {
                    tracing::warn!(%error, "cannot read files in a backup");
                    Err(CodedError::new(error.code(), "cannot read the backup")
                        .with_fix("ask an administrator to run `godwit backup verify`"))
                }
                Err(error) => Err(error),
            };
            // The client may have left.
            let _ = own.write_all(&last_part(result)).await;
            drop(permit);
        });
        Ok(other)
    }

    /// Returns the size of the volume.
    async fn pass_on(
        &self,
        worker: Worker,
        to: &mut WriteHalf<DuplexStream>,
        volume: VolumeId,
        source: &VolumeSource,
    ) -> Result<u64, CodedError> {
        let (outcome, copied) = relay::<Outcome>(self, worker, to).await?;
        copied.map_err(other_error)?;
        let size = outcome.sizes.first().copied().unwrap_or_default();
        if source.guest.as_ref().is_none_or(|(_, vm)| !vm.is_running) {
            self.check_replica(volume).await?;
        }
        self.log.linearize().await?;
        let current = self.log.with_state(|state| source_of(state, volume));
        match current.as_ref() == Some(source) {
            true => Ok(size),
            false => Err(interrupted().into()),
        }
    }
}

fn last_part(passed: Result<u64, CodedError>) -> Vec<u8> {
    match passed {
        Ok(size) => [&size.to_le_bytes()[..], &[0; 4]].concat(),
        Err(error) => {
            let text = serde_json::to_vec(&Failure::from(&error)).unwrap_or_default();
            [&[0; 8][..], &EXPORT_FAILED.to_le_bytes(), &text].concat()
        }
    }
}

/// Copies a worker's output. Returns its result, which may explain why the copy has failed, and that of the copy.
async fn relay<T: DeserializeOwned>(
    jobs: &Jobs,
    mut worker: Worker,
    to: &mut WriteHalf<DuplexStream>,
) -> Result<(T, std::io::Result<()>), CodedError> {
    let output = worker
        .take_output()
        .ok_or_else(|| CodedError::new(ErrorCode::Other, "the worker has no output"))?;
    let mut output = pipe::Receiver::from_owned_fd(output).map_err(other_error)?;
    let (copied, outcome) = tokio::join!(
        // Closing the pipe ends the worker.
        async move { copy_parts(&mut output, to).await },
        worker.result::<T>(jobs)
    );
    Ok((outcome?, copied))
}

/// Copies only whole parts, so that the end of the stream is never taken for the data of a worker that has died.
async fn copy_parts(
    from: &mut pipe::Receiver,
    to: &mut WriteHalf<DuplexStream>,
) -> std::io::Result<()> {
    use tokio::io::AsyncReadExt;
    let mut part = vec![0; 12];
    while from.read_exact(&mut part[..12]).await.is_ok() {
        let length = u32::from_le_bytes([part[8], part[9], part[10], part[11]]);
        // A file system reader is not trusted.
        if !(1..=BUFFER_BYTES).contains(&(length as usize)) {
            return Err(std::io::ErrorKind::InvalidData.into());
        }
        part.resize(12 + length as usize, 0);
        from.read_exact(&mut part[12..]).await?;
        to.write_all(&part).await?;
    }
    Ok(())
}
