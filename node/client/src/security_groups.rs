//! The API operations on security groups. [`Client::list`], [`Client::show`], [`Client::create`] and [`Client::delete`] also
//! work with a [`SecurityGroup`].

use godwit_proto::api::{Resource, SecurityGroup, SetSecurityGroup, Written};
use hyper::Method;

use crate::{Call, Client};

impl Client {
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
