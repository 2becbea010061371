//! The generations of node certificates, and the stages of a replacement of the CA (`docs/spec/certificates.md`).

use godwit_proto::cluster::{
    CaReplacement, CertificateCommand, CertificateReport, ClusterCa, Node, NodeCertificate,
    ObjectRef,
};
use godwit_proto::id::NodeId;

use super::{Context, Refusal, State};

/// Several times the size of a CA certificate.
const MAX_CERTIFICATE_BYTES: usize = 4096;
/// The most nodes that an error names.
const MAX_NAMED: usize = 10;
const SEE_STATUS: &str = "see `godwit cluster ca status`";

impl State {
    /// The names of the nodes and admitted hosts for which the current stage of a CA replacement waits.
    #[must_use]
    pub fn awaited_by_ca_replacement(&self) -> Vec<&str> {
        let Some(new) = &self.settings.ca.replacement else {
            return Vec::new();
        };
        let is_behind = |node: &&Node| {
            let report = node.current_certificate().report;
            // Once the new CA issues, a lost key must not block the finish: only another replacement creates a key.
            match new.is_issuing {
                true => report.issuer != Some(new.number),
                false => report.prepared != new.number,
            }
        };
        let nodes = self.nodes().filter(is_behind).map(|node| &*node.meta.name);
        // A host that was admitted before the switch trusts only the old CA. A later one has the new CA.
        let hosts = self.admitted().filter(|_| !new.is_issuing);
        nodes.chain(hosts.map(|host| &*host.name)).collect()
    }

    pub(super) fn apply_certificate(
        &mut self,
        context: &Context<'_>,
        command: &CertificateCommand,
    ) -> Result<ObjectRef, Refusal> {
        let mut ca = self.settings.ca.clone();
        let message = match (command, ca.replacement.take()) {
            (CertificateCommand::Rotate(node), _) => return self.request_rotation(context, *node),
            (CertificateCommand::Report(node, report), _) => {
                return self.record_certificate(context, *node, *report);
            }
            (CertificateCommand::ReplaceCa, Some(new)) if new.is_issuing => {
                return Err(wrong_state(
                    "the CA is already being replaced",
                    "complete that replacement with `godwit cluster ca finish`",
                ));
            }
            (CertificateCommand::ReplaceCa, abandoned) => {
                let last = abandoned.map_or(ca.number, |new| new.number);
                ca.replacement = Some(CaReplacement {
                    number: last.saturating_add(1),
                    certificate: None,
                    is_issuing: false,
                });
                "began to replace the CA"
            }
            (CertificateCommand::AddCa(number, certificate), Some(new))
                if new.number == *number && new.certificate.is_none() =>
            {
                if !(1..=MAX_CERTIFICATE_BYTES).contains(&certificate.len()) {
                    return Err(Refusal::invalid("certificate", "is empty or too large"));
                }
                ca.replacement = Some(CaReplacement {
                    certificate: Some(certificate.clone()),
                    ..new
                });
                "created the new CA"
            }
            (CertificateCommand::SwitchCa(number), Some(new))
                if new.number == *number && new.certificate.is_some() && !new.is_issuing =>
            {
                self.check_nobody_is_awaited()?;
                ca.replacement = Some(CaReplacement {
                    is_issuing: true,
                    ..new
                });
                "all nodes trust the new CA, which issues certificates from now on"
            }
            (CertificateCommand::AddCa(..) | CertificateCommand::SwitchCa(_), _) => {
                return Err(wrong_state(
                    "the replacement of the CA is at another stage",
                    SEE_STATUS,
                ));
            }
            (CertificateCommand::FinishCa, None) => {
                return Err(wrong_state(
                    "the CA is not being replaced",
                    "begin with `godwit cluster ca replace`",
                ));
            }
            (CertificateCommand::FinishCa, Some(new)) => {
                self.check_nobody_is_awaited()?;
                if !new.is_issuing {
                    return Err(wrong_state(
                        "no node has a certificate from the new CA yet",
                        "try again in a moment",
                    ));
                }
                ca = ClusterCa {
                    number: new.number,
                    certificate: new.certificate,
                    replacement: None,
                };
                "replaced the CA; the old one is no longer trusted"
            }
        };
        self.settings.ca = ca;
        self.settings.meta.revision = context.revision;
        let object = ObjectRef::Settings;
        self.changed(context, object);
        Ok(self.updated(context, object, message.into()))
    }

    fn check_nobody_is_awaited(&self) -> Result<(), Refusal> {
        let awaited = self.awaited_by_ca_replacement();
        if awaited.is_empty() {
            return Ok(());
        }
        let (named, others) = awaited.split_at(awaited.len().min(MAX_NAMED));
        let more = match others.len() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        Err(wrong_state(
            &format!(
                "these nodes do not use the new CA yet: {}{more}",
                named.join(", ")
            ),
            "wait a moment, start them if they are down, or remove them with `godwit node remove`",
        ))
    }

    fn request_rotation(
        &mut self,
        context: &Context<'_>,
        id: NodeId,
    ) -> Result<ObjectRef, Refusal> {
        let mut node = self.nodes.want(id)?.clone();
        node.rotation = Some(Box::new(NodeCertificate {
            is_requested: true,
            ..node.current_certificate()
        }));
        self.put_node(context, node);
        Ok(ObjectRef::Node(id))
    }

    fn record_certificate(
        &mut self,
        context: &Context<'_>,
        id: NodeId,
        report: CertificateReport,
    ) -> Result<ObjectRef, Refusal> {
        let mut node = self.nodes.want(id)?.clone();
        let (mut record, object) = (node.current_certificate(), ObjectRef::Node(id));
        let known = record.report;
        if report.generation > known.generation {
            (record.renewed, record.is_requested) = (context.now, false);
            let message = format!("node {} rotated its certificate", node.meta.name);
            self.updated(context, object, message);
        } else if (report.generation, report.digest) != (known.generation, known.digest) {
            return Err(Refusal::OtherCertificate {
                name: node.meta.name,
            });
        }
        node.rotation = Some(Box::new(NodeCertificate { report, ..record }));
        self.put_node(context, node);
        Ok(object)
    }
}

fn wrong_state(message: &str, fix: &'static str) -> Refusal {
    let message = message.into();
    Refusal::Access { message, fix }
}
