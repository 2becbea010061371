//! Receivers, their deliveries, and the findings of nodes.

use std::collections::BTreeMap;

use godwit_proto::api::{MAX_BODY_BYTES, ProblemKind};
use godwit_proto::cluster::{Alert, HostFinding, NotifyCommand, ObjectRef, ProblemKey, Receiver};
use godwit_proto::id::NodeId;

use super::resource::new_meta;
use super::{Context, Refusal, State, check};

impl State {
    pub(super) fn apply_notify(
        &mut self,
        context: &Context<'_>,
        command: &NotifyCommand,
    ) -> Result<ObjectRef, Refusal> {
        match command {
            NotifyCommand::Create(id, name, endpoint) => {
                check::name("receiver name", name)?;
                if endpoint.ciphertext.len() > MAX_BODY_BYTES {
                    return Err(Refusal::invalid("receiver", "is too large"));
                }
                let receiver = Receiver {
                    id: *id,
                    meta: new_meta(context, name),
                    endpoint: endpoint.clone(),
                    alerts: Vec::new(),
                    owed: Vec::new(),
                    messages: 0,
                    error: None,
                };
                self.create_object(context, receiver)
            }
            NotifyCommand::Change(id, change) => {
                let ((replaced, endpoint), old) = (&**change, self.table::<Receiver>().want(*id)?);
                if old.endpoint.key_digest != *replaced {
                    return Err(Refusal::invalid("receiver", "has changed meanwhile"));
                }
                if endpoint.ciphertext.len() > MAX_BODY_BYTES {
                    return Err(Refusal::invalid("receiver", "is too large"));
                }
                let message = format!("changed receiver {}", old.meta.name);
                let receiver = Receiver {
                    endpoint: endpoint.clone(),
                    error: None,
                    ..old.clone()
                };
                let object = self.put_receiver(context, receiver);
                Ok(self.updated(context, object, message))
            }
            NotifyCommand::Delete(id) => self.delete_object::<Receiver>(context, *id),
            NotifyCommand::Delivered {
                receiver,
                after,
                raised,
                resolved,
            } => {
                let mut receiver = self.table::<Receiver>().want(*receiver)?.clone();
                if receiver.messages != *after {
                    return Err(Refusal::invalid("delivery", "is outdated"));
                }
                receiver.alerts = merge(&receiver.alerts, raised, resolved)?;
                let sent = &receiver.alerts;
                receiver
                    .owed
                    .retain(|owed| sent.binary_search_by(|one| one.key.cmp(&owed.key)).is_err());
                receiver.messages += 1;
                receiver.error = None;
                Ok(self.put_receiver(context, receiver))
            }
            NotifyCommand::Failed(id, error) => {
                check::filled("error", error)?;
                let mut receiver = self.table::<Receiver>().want(*id)?.clone();
                receiver.error = Some(error.clone());
                Ok(self.put_receiver(context, receiver))
            }
            NotifyCommand::Owe(id, after, owed) => {
                let mut receiver = self.table::<Receiver>().want(*id)?.clone();
                if receiver.messages != *after {
                    return Err(Refusal::invalid("delivery", "is outdated"));
                }
                receiver.owed = merge(&[], owed, &[])?;
                Ok(self.put_receiver(context, receiver))
            }
            NotifyCommand::Report(node, findings) => self.put_findings(context, *node, findings),
        }
    }

    fn put_receiver(&mut self, context: &Context<'_>, mut receiver: Receiver) -> ObjectRef {
        receiver.meta.revision = context.revision;
        self.put_object(context, receiver)
    }

    fn put_findings(
        &mut self,
        context: &Context<'_>,
        id: NodeId,
        findings: &[HostFinding],
    ) -> Result<ObjectRef, Refusal> {
        let mut node = self.nodes.want(id)?.clone();
        if findings.len() > HostFinding::MAX {
            return Err(Refusal::invalid("report", "has too many findings"));
        }
        for finding in findings {
            if let HostFinding::ClientCertificate(name, _)
            | HostFinding::ReceiverCertificate(name, _) = finding
            {
                check::filled("client name", name)?;
                check::longest(
                    "client name",
                    name,
                    godwit_proto::cluster::limits::MAX_NAME_BYTES,
                )?;
            }
        }
        node.findings = findings.to_vec();
        self.put_node(context, node);
        Ok(ObjectRef::Node(id))
    }
}

fn merge(
    before: &[Alert],
    raised: &[Alert],
    resolved: &[ProblemKey],
) -> Result<Vec<Alert>, Refusal> {
    for alert in raised {
        check::text("alert", &alert.name)?;
        check::text("alert", &alert.key.part)?;
        if alert.key.kind == ProblemKind::Unknown {
            return Err(Refusal::invalid("alert", "has an unknown kind"));
        }
    }
    let mut alerts: BTreeMap<_, _> = before
        .iter()
        .chain(raised)
        .map(|alert| (&alert.key, alert))
        .collect();
    for key in resolved {
        alerts.remove(key);
    }
    let alerts: Vec<Alert> = alerts.into_values().cloned().collect();
    let fits = alerts
        .chunk_by(|a, b| a.key.kind == b.key.kind)
        .all(|kind| kind.len() <= Receiver::MAX_ALERTS);
    match fits {
        true => Ok(alerts),
        false => Err(Refusal::invalid("delivery", "has too many alerts")),
    }
}
