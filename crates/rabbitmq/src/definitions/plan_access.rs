//! Compares users, permissions, limits and parameters with the topology.

use quorate_node::access::{
    check_permissions, check_topic_permissions, check_user_name, imported_password_hash,
};
use quorate_node::types::{
    ExchangeName, Permissions, QuotaOwner, Role, Secret, TopicPermissions, User, UserName,
};

use super::format::{self, Arguments};
use super::plan::{Change, Planned, Planner, missing, put};
use crate::arguments::{Invalid, Result};
use crate::limits;

impl Planner {
    /// `hashed` is the hash of the user's plain `password`, if the definition has one.
    pub(super) fn user(&mut self, given: &format::User, hashed: Option<Secret<String>>) -> Planned {
        let name = self.user_name(&given.name)?;
        check_user_name(&name)?;
        let password_hash = hashed.or_else(|| {
            let algorithm = given.hashing_algorithm.as_deref().unwrap_or("rabbit_password_hashing_sha256");
            let text = given.password_hash.as_deref().filter(|hash| !hash.is_empty())?;
            // Without an algorithm RabbitMQ takes the configured one. The length of a hash determines it.
            let longer = || imported_password_hash("rabbit_password_hashing_sha512", text).filter(|_| given.hashing_algorithm.is_none());
            let hash = imported_password_hash(algorithm, text).or_else(longer);
            if hash.is_none() {
                self.left_out.push(format!("the password hash is not a supported {algorithm} hash; set a password with `quorate user set-password`"));
            }
            hash
        });
        let (mut user, tags) = (
            self.topology.users.get(&name).cloned().unwrap_or_default(),
            given.tags.names(),
        );
        // As in RabbitMQ, a definition without a password removes it. One with an unsupported hash keeps it.
        let is_cleared = given.password_hash.as_deref().is_none_or(str::is_empty);
        user.password_hash = password_hash.or(user.password_hash.filter(|_| !is_cleared));
        if user.all_tags() != tags {
            (user.role, user.tags) = (Role::of_tags(&tags), tags);
        }
        Ok(put(&mut self.topology.users, name, user, Change::User))
    }

    pub(super) fn permission(&mut self, given: &format::Permission) -> Planned {
        let (name, vhost) = (
            self.user_name(&given.user)?,
            self.existing_vhost(given.vhost.as_deref())?,
        );
        let permissions = Permissions {
            configure: given.configure.clone(),
            write: given.write.clone(),
            read: given.read.clone(),
        };
        check_permissions(&permissions)?;
        if self.existing_user(&name)?.role == Role::Admin
            && !self.restricts_administrators
            && permissions.patterns().iter().any(|(_, pattern)| *pattern != ".*")
        {
            self.ignored
                .push("they do not restrict an administrator".to_owned());
        }
        let known = &mut self.existing_user(&name)?.permissions;
        Ok(put(known, vhost, permissions, |vhost, permissions| {
            Change::Permissions(name, vhost, permissions)
        }))
    }

    pub(super) fn topic_permission(&mut self, given: &format::TopicPermission) -> Planned {
        let (name, exchange, permissions) = self.checked_topic_permission(given)?;
        let known = &mut self.existing_user(&name)?.topic_permissions;
        Ok(put(known, exchange, permissions, |exchange, permissions| {
            Change::TopicPermissions(name, exchange, permissions)
        }))
    }

    pub(super) fn checked_topic_permission(
        &self,
        given: &format::TopicPermission,
    ) -> Result<(UserName, ExchangeName, TopicPermissions)> {
        let name = UserName::new(&given.user)?;
        let exchange =
            crate::exchanges::name(&self.existing_vhost(given.vhost.as_deref())?, &given.exchange)?;
        let permissions = TopicPermissions {
            write: given.write.clone(),
            read: given.read.clone(),
        };
        check_topic_permissions(&name, &exchange, &permissions)?;
        Ok((name, exchange, permissions))
    }

    pub(super) fn user_limits(&mut self, given: &format::User) -> Planned {
        let name = UserName::new(&given.name)?;
        self.existing_user(&name)?;
        self.limits(QuotaOwner::User(name), &given.limits, &given.quorate_limits)
    }

    /// A refusal does not quote the value, which may contain a password.
    pub(super) fn parameter(&mut self, given: &format::Parameter) -> Planned {
        if given.component != limits::COMPONENT {
            return Err(Invalid("it is not supported".to_owned()));
        }
        let vhost = self.existing_vhost(given.vhost.as_deref())?;
        self.limits(
            QuotaOwner::Vhost(vhost),
            &format::arguments(&given.value)?,
            &given.quorate_limits,
        )
    }

    fn limits(&mut self, owner: QuotaOwner, given: &Arguments, native: &Arguments) -> Planned {
        let known = self.topology.quotas.get(&owner).copied().unwrap_or_default();
        let mut quota = known;
        for (name, value) in given {
            limits::set(limits::named, &owner, &mut quota, name, Some(value))?;
        }
        for (name, value) in native {
            limits::set(limits::native, &owner, &mut quota, name, Some(value))?;
        }
        Ok(put(&mut self.topology.quotas, owner, quota, Change::Quota).filter(|_| quota != known))
    }

    fn user_name(&self, text: &str) -> Result<UserName> {
        if self.withheld.contains(text) {
            return Err(Invalid(
                "the user's topic permissions cannot be imported".to_owned(),
            ));
        }
        Ok(UserName::new(text)?)
    }

    fn existing_user(&mut self, name: &UserName) -> Result<&mut User> {
        self.topology
            .users
            .get_mut(name)
            .ok_or_else(|| missing("user", name))
    }
}
