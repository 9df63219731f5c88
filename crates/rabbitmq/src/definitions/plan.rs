//! Compares definitions with the topology.
//!
//! Planning a definition updates the planner's copy of the topology, so later definitions are checked as if the change
//! had been applied. That makes a dry run report what an import would.

use quorate_node::access::{check_permissions, imported_password_hash};
use quorate_node::types::{
    Binding, Destination, ExchangeKind, ExchangeName, ExchangeSettings, ExchangeSettingsPatch, Permissions,
    QueueName, Role, Secret, Settings, SettingsPatch, UserName, VhostName,
};

use super::format::{self, Arguments, DestinationType, field_table, is_empty};
use super::topology::Topology;
use crate::arguments::{self, ExchangeFlags, Invalid, NOT_COMPARED};
use crate::exchanges::{self, DEFAULT_EXCHANGE, RESERVED_PREFIX};

pub(super) enum Change {
    Vhost(VhostName),
    User {
        name: UserName,
        exists: bool,
        password_hash: Option<Secret<String>>,
        role: Role,
    },
    Permissions {
        user: UserName,
        vhost: VhostName,
        exists: bool,
        permissions: Permissions,
    },
    Exchange(ExchangeName, ExchangeKind, ExchangeSettingsPatch),
    Queue(QueueName, Box<SettingsPatch>),
    Binding(Binding),
}

/// The change that a definition needs, none if the cluster has it already, or why it cannot be imported.
pub(super) type Planned = Result<Option<Change>, Invalid>;

pub(super) struct Planner {
    pub(super) topology: Topology,
    /// For definitions that name no vhost.
    pub(super) default_vhost: VhostName,
    /// The parts of the last definition that have no effect.
    pub(super) ignored: Vec<String>,
}

impl Planner {
    pub(super) fn vhost(&mut self, vhost: &format::Vhost) -> Planned {
        let name = VhostName::new(&vhost.name)?;
        Ok(self
            .topology
            .vhosts
            .insert(name.clone())
            .then_some(Change::Vhost(name)))
    }

    /// `hashed` is the hash of the user's plain `password`, if the definition has one.
    pub(super) fn user(&mut self, user: &format::User, hashed: Option<Secret<String>>) -> Planned {
        let name = UserName::new(&user.name)?;
        quorate_node::access::check_user_name(&name)?;
        let mut role = Role::User;
        for tag in user.tags.names() {
            match tag {
                "administrator" => role = Role::Admin,
                "monitoring" => role = role.max(Role::Monitor),
                // Every user may use the dashboard.
                "management" => {}
                _ => self.ignored.push(format!("the tag {tag} is ignored")),
            }
        }
        if !is_empty(&user.limits) {
            self.ignored.push(format!(
                "the limits {} are ignored; use `quorate quota set`",
                user.limits
            ));
        }
        let given = user.password_hash.as_deref().filter(|hash| !hash.is_empty());
        let password_hash = hashed.or_else(|| {
            let algorithm = user.hashing_algorithm.as_deref().unwrap_or("rabbit_password_hashing_sha256");
            let hash = imported_password_hash(algorithm, given?);
            if hash.is_none() {
                self.ignored.push(format!("the password hash is not a supported {algorithm} hash; set a password with `quorate user set-password`"));
            }
            hash
        });
        let exists = self.topology.users.contains_key(&name);
        let known = self.topology.users.entry(name.clone()).or_default();
        let password_hash = password_hash.or_else(|| known.password_hash.clone());
        if exists && known.role == role && known.password_hash == password_hash {
            return Ok(None);
        }
        (known.role, known.password_hash) = (role, password_hash.clone());
        Ok(Some(Change::User {
            name,
            exists,
            password_hash,
            role,
        }))
    }

    pub(super) fn permission(&mut self, given: &format::Permission) -> Planned {
        let (user, vhost) = (
            UserName::new(&given.user)?,
            self.existing_vhost(given.vhost.as_deref())?,
        );
        let permissions = Permissions {
            configure: given.configure.clone(),
            write: given.write.clone(),
            read: given.read.clone(),
        };
        check_permissions(&permissions)?;
        let known = self
            .topology
            .users
            .get_mut(&user)
            .ok_or_else(|| missing("user", &user))?;
        let before = known.permissions.insert(vhost.clone(), permissions.clone());
        let exists = before.is_some();
        Ok(
            (before.as_ref() != Some(&permissions)).then_some(Change::Permissions {
                user,
                vhost,
                exists,
                permissions,
            }),
        )
    }

    /// The `amq.` exchanges that a vhost lacks. Bindings and dead letters of the file may lead to them.
    pub(super) fn standard_exchanges(&mut self, vhost: Option<&str>) -> Vec<Change> {
        let all = self
            .existing_vhost(vhost)
            .into_iter()
            .flat_map(|vhost| exchanges::standard(&vhost));
        all.filter_map(|(name, kind, patch)| self.add_exchange(name, kind, patch))
            .collect()
    }

    pub(super) fn exchange(&mut self, exchange: &format::Exchange) -> Planned {
        let vhost = self.existing_vhost(exchange.vhost.as_deref())?;
        let (name, table) = (
            exchanges::name(&vhost, &exchange.name)?,
            field_table(&exchange.arguments),
        );
        let kind = arguments::exchange_kind(&exchange.kind, &table)?;
        let flags = ExchangeFlags {
            durable: exchange.durable,
            auto_delete: exchange.auto_delete,
            internal: exchange.internal,
        };
        let patch = arguments::exchange_settings(&vhost, kind, flags, &table)?;
        self.ignore_arguments(&exchange.arguments, |name| {
            ["alternate-exchange", "x-delayed-type"].contains(&name)
                || patch.hash_header.is_some() && name.starts_with("hash-")
        });
        match self.topology.exchanges.get(&name) {
            Some((known, settings)) => equivalent(&settings.conflicts(*known, kind, &patch)),
            None if name.as_str().starts_with(RESERVED_PREFIX) => {
                Err(Invalid(format!("the prefix {RESERVED_PREFIX} is reserved")))
            }
            None => Ok(self.add_exchange(name, kind, patch)),
        }
    }

    pub(super) fn queue(&mut self, queue: &format::Queue) -> Planned {
        let vhost = self.existing_vhost(queue.vhost.as_deref())?;
        let name = QueueName::in_vhost(&vhost, &queue.name)?;
        if queue.kind.as_deref() == Some("stream") {
            return Err(Invalid("streams are not supported".to_owned()));
        }
        let patch = SettingsPatch {
            transient: Some(!queue.durable),
            auto_delete: Some(queue.auto_delete),
            ..arguments::queue_settings(&vhost, &field_table(&queue.arguments))?
        };
        let is_read = |name: &str| {
            patch
                .arguments
                .as_ref()
                .is_some_and(|read| read.contains_key(name))
        };
        self.ignore_arguments(&queue.arguments, |name| {
            is_read(name) || NOT_COMPARED.contains(&name)
        });
        if let Some(known) = self.topology.queues.get(&name) {
            check_shared(&name, known)?;
            return equivalent(&known.conflicts(&patch));
        }
        let settings = Settings::default().patched(&patch);
        settings.check()?;
        self.topology.queues.insert(name.clone(), settings);
        Ok(Some(Change::Queue(name, Box::new(patch))))
    }

    pub(super) fn binding(&mut self, given: &format::Binding) -> Planned {
        let vhost = self.existing_vhost(given.vhost.as_deref())?;
        let exchange = |text| {
            let name = exchanges::name(&vhost, text)?;
            let (kind, _) = self
                .topology
                .exchanges
                .get(&name)
                .ok_or_else(|| missing("exchange", &name))?;
            Ok::<_, Invalid>((name, *kind))
        };
        let (source, kind) = exchange(&given.source)?;
        let destination = match given.destination_type {
            DestinationType::Exchange => Destination::Exchange(exchange(&given.destination)?.0),
            DestinationType::Queue => {
                let queue = QueueName::in_vhost(&vhost, &given.destination)?;
                let known = self.topology.queues.get(&queue);
                check_shared(&queue, known.ok_or_else(|| missing("queue", &queue))?)?;
                Destination::Queue(queue)
            }
        };
        let is_default = |exchange: &ExchangeName| exchange.as_str() == DEFAULT_EXCHANGE;
        match &destination {
            // The default exchange routes by queue name without a binding.
            Destination::Queue(_) if is_default(&source) && given.routing_key == given.destination => {
                return Ok(None);
            }
            Destination::Queue(_) if !is_default(&source) => {}
            Destination::Exchange(to) if !is_default(&source) && !is_default(to) => {}
            _ => return Err(Invalid("the default exchange cannot be bound".to_owned())),
        }
        let headers = arguments::header_match(&field_table(&given.arguments), Some(kind))?;
        let binding = Binding {
            source,
            destination,
            routing_key: given.routing_key.clone(),
            headers,
        };
        binding.check()?;
        Ok(self
            .topology
            .bindings
            .insert(binding.clone())
            .then_some(Change::Binding(binding)))
    }

    fn add_exchange(
        &mut self,
        name: ExchangeName,
        kind: ExchangeKind,
        patch: ExchangeSettingsPatch,
    ) -> Option<Change> {
        if self.topology.exchanges.contains_key(&name) {
            return None;
        }
        self.topology
            .exchanges
            .insert(name.clone(), (kind, ExchangeSettings::default().patched(&patch)));
        Some(Change::Exchange(name, kind, patch))
    }

    fn existing_vhost(&self, name: Option<&str>) -> Result<VhostName, Invalid> {
        match name.map_or_else(|| Ok(self.default_vhost.clone()), VhostName::new)? {
            vhost if self.topology.vhosts.contains(&vhost) => Ok(vhost),
            vhost => Err(missing("vhost", &vhost)),
        }
    }

    fn ignore_arguments(&mut self, arguments: &Arguments, is_known: impl Fn(&str) -> bool) {
        let unknown = arguments.keys().filter(|name| !is_known(name));
        self.ignored
            .extend(unknown.map(|name| format!("the argument {name} is ignored")));
    }
}

fn check_shared(queue: &QueueName, settings: &Settings) -> Result<(), Invalid> {
    match settings.owner {
        None => Ok(()),
        Some(_) => Err(Invalid(format!(
            "the queue '{queue}' is exclusive to a connection"
        ))),
    }
}

fn equivalent(differences: &[String]) -> Planned {
    match differences {
        [] => Ok(None),
        _ => Err(Invalid(format!(
            "it exists with other settings ({})",
            differences.join("; ")
        ))),
    }
}

fn missing(kind: &str, name: &dyn std::fmt::Display) -> Invalid {
    Invalid(format!("the {kind} '{name}' does not exist"))
}

impl<E: std::error::Error> From<E> for Invalid {
    fn from(error: E) -> Self {
        Self(error.to_string())
    }
}
