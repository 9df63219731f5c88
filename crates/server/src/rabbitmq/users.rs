//! The default user and the definitions.

use std::path::Path;

use quorate_node::types::{GUEST, Permissions, Secret, VhostName};

use super::Translation;
use crate::definitions::Definitions;
use crate::first_user::{self, DefaultUser, FirstUser};

const DEFINITIONS_KEYS: [&str; 3] = [
    "load_definitions",
    "definitions.local.path",
    "management.load_definitions",
];

impl Translation<'_> {
    pub(super) fn users(&mut self, data: &Path, config_dir: &Path) -> Result<(), String> {
        // RabbitMQ creates no guest then.
        let is_loaded = |name| self.keys.get(name).is_some_and(|key| key.value != "none");
        let has_definitions = DEFINITIONS_KEYS.into_iter().any(is_loaded);
        let defined = self.definitions(config_dir)?;
        let (mut user, is_configured) = (None, self.keys.iter().any(|key| key.is_under("default_user")));
        let default = self.default_user()?;
        let has_password = default.name.as_str() == GUEST && default.password.0 != GUEST;
        self.settings.require_login.get_or_insert(true);
        if defined.is_empty() && (!has_definitions || is_configured || has_password) {
            user = Some(default);
        } else if (is_configured || has_password) && first_user::is_first_start(data) {
            self.result.warnings.push(
                "default_user and default_pass are ignored, as in RabbitMQ, because the definitions have the users".to_owned(),
            );
        }
        self.result.first_user = Some(FirstUser::Rabbitmq(user));
        Ok(())
    }

    /// Returns the names of their users.
    fn definitions(&mut self, config_dir: &Path) -> Result<Vec<String>, String> {
        let keys = DEFINITIONS_KEYS
            .into_iter()
            .filter_map(|name| self.keys.take(name));
        for key in Vec::from_iter(keys.filter(|key| key.value != "none")) {
            if self.may_set("definitions", &key) {
                let paths = self.settings.definitions.get_or_insert_default();
                paths.extend(Some(key.value).filter(|path| !paths.contains(path)));
            }
        }
        let is_local = |value: &str| value.ends_with("local_filesystem");
        if self
            .keys
            .get("definitions.import_backend")
            .is_some_and(|key| is_local(&key.value))
        {
            self.keys.take("definitions.import_backend");
        }
        self.result.always_imports = self.keys.take_bool("definitions.skip_if_unchanged")? != Some(true);
        let (paths, usual) = (
            self.settings.definitions.as_deref(),
            config_dir.join("definitions.json"),
        );
        if paths.is_none() && usual.exists() {
            let warning = format!(
                "{} is not loaded, because no load_definitions names it",
                usual.display()
            );
            self.result.warnings.push(warning);
        }
        Ok(Definitions::read(paths.unwrap_or_default())?.users)
    }

    /// Takes a key whose value RabbitMQ may have encrypted.
    pub(super) fn password(&mut self, name: &str) -> Result<Option<String>, String> {
        match self.keys.take_all(name).pop() {
            Some(key) if key.name != name || key.value.starts_with("encrypted:") => Err(format!(
                "{name} cannot be decrypted; read it from a file with $(< FILE)"
            )),
            key => Ok(key.map(|key| key.value)),
        }
    }

    fn default_user(&mut self) -> Result<DefaultUser, String> {
        let mut tags = vec!["administrator".to_owned()];
        let given = self.keys.take_all("default_user_tags");
        if !given.is_empty() {
            let enabled = given.iter().filter(|key| key.as_bool() == Some(true));
            tags = enabled
                .filter_map(|key| Some(key.name.split_once('.')?.1.to_owned()))
                .collect();
        }
        let password = self.password("default_pass")?;
        let mut value = |name: &str, default: &str| match self.keys.take(name) {
            Some(key) => (key.to_string(), key.value),
            None => (String::new(), default.to_owned()),
        };
        let (name, vhost) = (value("default_user", GUEST), value("default_vhost", "/"));
        let [configure, write, read] =
            ["configure", "write", "read"].map(|name| value(&format!("default_permissions.{name}"), ".*").1);
        Ok(DefaultUser {
            name: first_user::user_name(&name.0, &name.1)?,
            password: Secret(password.unwrap_or_else(|| GUEST.to_owned())),
            vhost: VhostName::new(&vhost.1).map_err(|error| format!("{}: {error}", vhost.0))?,
            permissions: Permissions {
                configure,
                write,
                read,
            },
            tags,
        })
    }
}
