//! Connections between writers and servers. Requests that are in flight outlive their sender.

use std::collections::VecDeque;

use godwit_proto::cluster::CertificateDigest;

use super::World;
use super::disk::Open;
use super::process::Process;
use crate::rules::{LinkEvent, LinkId, Replica, Request, Response, Weight};

pub(super) struct Connection {
    pub(super) writer: CertificateDigest,
    pub(super) server: CertificateDigest,
    pub(super) link: LinkId,
    pub(super) requests: VecDeque<Request>,
    node: u8,
    events: VecDeque<LinkEvent>,
    replica: Option<Replica<Open>>,
    is_broken: bool,
}

impl Connection {
    pub(super) fn close(&mut self) {
        self.replica = None;
        if !std::mem::replace(&mut self.is_broken, true) {
            self.events.push_back(LinkEvent::Broken("closed".into()));
        }
    }

    /// The server notices that the writer is gone.
    pub(super) fn time_out(&mut self) {
        drop(self.replica.take().map(Replica::disconnect));
        self.close();
    }

    fn serve(&mut self, server: &Process) -> std::io::Result<()> {
        if server.files[&self.link.replica].disk.borrow().is_hung {
            return Ok(());
        }
        if let Some(replica) = &mut self.replica {
            // The server waits for its daemon to extend the file.
            let length = server.files[&self.link.replica].disk.borrow().length;
            let is_ready =
                |request: &mut Request| !matches!(request, Request::Size(size) if *size > length);
            let Some(request) = self.requests.pop_front_if(is_ready) else {
                return Ok(());
            };
            let mut weight = Weight::default();
            weight.add(&request);
            self.events.push_back(LinkEvent::Sent(weight));
            server.undo.borrow_mut().note(replica, &request);
            let response = replica.handle(&request)?;
            assert_eq!(response.is_some(), request.has_response());
            let response = response.map(|response| server.undo.borrow().qualify(response));
            self.events.extend(response.map(LinkEvent::Received));
            if request == Request::Seal {
                self.close();
            }
        } else if let Some(files) = server.files[&self.link.replica].try_lock() {
            // The real server also rejects writers that its daemon does not name. Safety must not depend on that.
            let replica = self.replica.insert(Replica::open(files, self.link.term)?);
            self.events.push_back(LinkEvent::Received(replica.opened()));
        }
        Ok(())
    }
}

impl World {
    /// Opens the connections that a writer wants, and queues its requests.
    pub(super) fn dispatch(&mut self, process: &mut Process) {
        let Some(writer) = &mut process.writer else {
            return;
        };
        for (link, server, requests) in writer.links() {
            match self
                .connections
                .iter_mut()
                .find(|one| one.link == link && one.writer == process.certificate)
            {
                Some(connection) => connection.requests.extend(requests.drain(..)),
                None => self.connections.push(Connection {
                    writer: process.certificate,
                    server: server.certificate,
                    link,
                    requests: requests.drain(..).collect(),
                    node: process.node,
                    events: VecDeque::new(),
                    replica: None,
                    is_broken: false,
                }),
            }
        }
    }

    /// Delivers a request or a response. Returns whether the connection still exists.
    pub(super) fn transmit(&mut self, connection: &mut Connection) -> bool {
        match self
            .processes
            .iter()
            .find(|one| one.certificate == connection.server)
        {
            None => connection.close(),
            Some(server)
                if [server.node, connection.node]
                    .iter()
                    .any(|node| self.nodes[usize::from(*node)].is_isolated) =>
            {
                if self.random.one_in(100) {
                    connection.time_out();
                }
                if !connection.is_broken {
                    return true;
                }
            }
            Some(server) if !connection.is_broken && self.random.one_in(2) => {
                if let Err(error) = connection.serve(server) {
                    connection
                        .events
                        .push_back(LinkEvent::Received(Response::from(&error)));
                    connection.close();
                }
                return true;
            }
            Some(_) => {}
        }
        let process = self
            .processes
            .iter_mut()
            .find(|one| one.certificate == connection.writer);
        if let Some(writer) = process.and_then(|one| one.writer.as_mut())
            && writer.links().any(|(link, ..)| link == connection.link)
        {
            while let Some(event) = connection.events.pop_front() {
                let is_response = matches!(event, LinkEvent::Received(_));
                writer.handle(connection.link, event, self.now);
                if is_response {
                    break;
                }
            }
            return true;
        }
        if !connection.is_broken && self.random.one_in(12) {
            connection.time_out();
        }
        !connection.is_broken
    }
}
