//! The API operations on networks and security groups. [`Client::list`], [`Client::show`], [`Client::create`] and
//! [`Client::delete`] also work with both.

use godwit_proto::api::{
    ChangeNetwork, Network, Resource, SecurityGroup, SetSecurityGroup, Written,
};
use hyper::Method;

use crate::{Call, Client};

impl Client {
    /// Changes the bridge or the VLAN of a bridged network, or the MTU of a NAT network.
    pub fn change_network(&self, network: &str, request: &ChangeNetwork) -> Call<Written<Network>> {
        self.call(Method::PUT, &[Network::COLLECTION, network])
            .json(request)
    }

    /// Replaces the rules of a security group, or the labels that select its VMs.
    pub fn set_security_group(
        &self,
        group: &str,
        request: &SetSecurityGroup,
    ) -> Call<Written<SecurityGroup>> {
        self.call(Method::PUT, &[SecurityGroup::COLLECTION, group])
            .json(request)
    }
}
