//! The kinds of resources, as the server and its clients address them.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{CreateGuest, CreateNetwork, CreatePool, CreateRule, CreateVolume, NewPool};
use super::{Guest, Image, Migration, Network, Node, Operation, Pool, Rule, Volume};

/// The document of an object that is listed at `/v1/COLLECTION` and shown at `/v1/COLLECTION/NAME`.
pub trait Resource: Serialize + DeserializeOwned {
    /// The path segment of the list: `guests`.
    const COLLECTION: &str;
    /// The kind in events, watches and `KIND/NAME`: `guest`.
    const KIND: &str;
    /// The kind in messages: `VM`.
    const NOUN: &str;
}

/// The body of `POST /v1/COLLECTION`.
pub trait CreateRequest: Serialize {
    /// The kind of object that it creates.
    type Resource: Resource;
}

impl CreateRequest for CreateGuest {
    type Resource = Guest;
}

impl CreateRequest for CreatePool {
    type Resource = Pool;
}

impl CreateRequest for NewPool {
    type Resource = Pool;
}

impl CreateRequest for CreateVolume {
    type Resource = Volume;
}

impl CreateRequest for CreateNetwork {
    type Resource = Network;
}

impl CreateRequest for super::NewNetwork {
    type Resource = Network;
}

impl CreateRequest for CreateRule {
    type Resource = Rule;
}

impl Resource for Guest {
    const COLLECTION: &str = "guests";
    const KIND: &str = "guest";
    const NOUN: &str = "VM";
}

impl Resource for Node {
    const COLLECTION: &str = "nodes";
    const KIND: &str = "node";
    const NOUN: &str = "node";
}

impl Resource for Pool {
    const COLLECTION: &str = "pools";
    const KIND: &str = "pool";
    const NOUN: &str = "pool";
}

impl Resource for Volume {
    const COLLECTION: &str = "volumes";
    const KIND: &str = "volume";
    const NOUN: &str = "volume";
}

impl Resource for Image {
    const COLLECTION: &str = "images";
    const KIND: &str = "image";
    const NOUN: &str = "image";
}

impl Resource for Network {
    const COLLECTION: &str = "networks";
    const KIND: &str = "network";
    const NOUN: &str = "network";
}

impl Resource for Rule {
    const COLLECTION: &str = "rules";
    const KIND: &str = "rule";
    const NOUN: &str = "placement rule";
}

impl Resource for Migration {
    const COLLECTION: &str = "migrations";
    const KIND: &str = "migration";
    const NOUN: &str = "migration";
}

impl Resource for Operation {
    const COLLECTION: &str = "operations";
    const KIND: &str = "operation";
    const NOUN: &str = "operation";
}
