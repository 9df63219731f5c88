//! Who may log in from where, and with which SASL mechanisms.

use std::path::Path;

use quorate_gateway_amqp::Mechanism;
use quorate_node::access::Credentials;
use quorate_node::types::{GUEST, Secret, UserName};

use super::Translation;
use super::keys::Key;

impl Translation<'_> {
    /// RabbitMQ's default is `guest`. Its image lifts that by a file in `conf.d`, and so does ours. A mount that hides the file restores the
    /// default. Without a directory of RabbitMQ's, the node behaves like the image.
    pub(super) fn loopback_users(&mut self, config_dir: &Path) -> Result<(), String> {
        let keys = self.keys.take_all("loopback_users");
        if keys.is_empty() && config_dir.is_dir() {
            self.result
                .loopback_users
                .insert(UserName::new(GUEST).expect("it is a valid name"));
        }
        for key in keys {
            match (key.name.strip_prefix("loopback_users."), key.as_bool()) {
                (None, _) if key.value == "none" => {}
                (None, _) => return Err(key.invalid("none; write loopback_users.NAME = true")),
                (Some(_), None) => return Err(key.invalid("true or false")),
                (Some(_), Some(false)) => {}
                (Some(name), Some(true)) => {
                    let user = UserName::new(&name.replace("\\.", "."));
                    let user = user.map_err(|error| format!("{key}: {error}"))?;
                    self.result.loopback_users.insert(user);
                }
            }
        }
        Ok(())
    }

    /// Returns whether a client's certificate logs in.
    pub(super) fn mechanisms(&mut self) -> Result<bool, String> {
        self.anonymous_login()?;
        let listed = self.keys.take_all("auth_mechanisms");
        let Some(first) = listed.first() else {
            return Ok(false);
        };
        let mut enabled = Vec::new();
        for key in &listed {
            match Mechanism::ALL.into_iter().find(|known| known.name() == key.value) {
                Some(Mechanism::External) if !self.names_users_by_common_name(key) => {}
                Some(mechanism) => enabled.push(mechanism),
                None => self.result.warnings.push(format!("{key} is ignored")),
            }
        }
        let disabled = &mut self.result.sasl.disabled;
        disabled.extend(
            Mechanism::ALL
                .into_iter()
                .filter(|known| !enabled.contains(known)),
        );
        if disabled.len() == Mechanism::ALL.len() {
            self.restrictions.push(format!(
                "{first}: no client could log in; list PLAIN, or EXTERNAL with ssl_cert_login_from = common_name"
            ));
        }
        self.result.restricts_access |= !enabled.contains(&Mechanism::Plain);
        self.result.sasl.lists_external = enabled.contains(&Mechanism::External);
        Ok(self.result.sasl.lists_external)
    }

    fn anonymous_login(&mut self) -> Result<(), String> {
        let password = self.password("anonymous_login_pass")?;
        // The second is the key of RabbitMQ 3's plugin for AMQP 1.0.
        let users = ["anonymous_login_user", "amqp1_0.default_user"].map(|name| self.keys.take(name));
        let user = users.into_iter().flatten().next().map(|key| key.value);
        if [&user, &password]
            .iter()
            .any(|value| value.as_deref() == Some("none"))
        {
            self.result.sasl.disabled.insert(Mechanism::Anonymous);
        } else if user.is_some() || password.is_some() {
            let [user, password] = [user, password].map(|value| value.unwrap_or_else(|| GUEST.to_owned()));
            self.result.sasl.anonymous = Some(Credentials::Password(user, Secret(password.into())));
        }
        Ok(())
    }

    /// Here a certificate names its user by the common name, and in RabbitMQ by default by the whole subject.
    fn names_users_by_common_name(&mut self, external: &Key) -> bool {
        let source = self.keys.get("ssl_cert_login_from");
        let is_common_name = source.is_some_and(|key| key.value == "common_name");
        if is_common_name {
            self.keys.take("ssl_cert_login_from");
        } else {
            self.result.warnings.push(format!(
                "{external} is ignored: certificate logins need ssl_cert_login_from = common_name"
            ));
        }
        is_common_name
    }
}
