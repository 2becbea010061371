//! The receivers of the fake cluster, which sends nothing.

use godwit_control_plane::problems::{Batch, notification};
use godwit_proto::api::{CreateReceiver, Notification};
use godwit_proto::cluster::{Receiver, SealedEndpoint};
use godwit_proto::codes::CodedError;

use super::super::api::{BoxFuture, Certificate, Notifications};
use super::Fake;

impl Notifications for Fake {
    fn seal_receiver(&self, request: &CreateReceiver) -> Result<SealedEndpoint, CodedError> {
        Ok(SealedEndpoint {
            kind: request.kind,
            key_digest: [0; 32],
            ciphertext: Vec::new(),
        })
    }

    fn unseal_receiver(
        &self,
        receiver: Receiver,
    ) -> BoxFuture<'_, Result<CreateReceiver, CodedError>> {
        let (name, kind) = (receiver.meta.name, receiver.endpoint.kind);
        let settings = serde_json::json!({"name": name, "type": kind, "url": "https://a.test/", "token": "secret"});
        Box::pin(async { Ok(serde_json::from_value(settings).unwrap()) })
    }

    fn test_receiver(&self, _: Receiver) -> BoxFuture<'_, Result<Notification, CodedError>> {
        let state = self.state();
        let message = notification(&state, "a", state.now(), &Batch::default());
        Box::pin(async { Ok(message) })
    }

    fn saw_certificate(&self, _: &Certificate) {}
}
