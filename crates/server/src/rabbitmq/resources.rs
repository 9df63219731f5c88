//! The heartbeat, the consumer timeout, and the memory and disk limits.

use quorate_values::{Duration, Size};

use super::Translation;
use super::erlang::decimal;
use super::keys::Key;

/// A node does not start with a lower watermark.
const MEMORY_BYTES_MIN: u64 = 128 << 20;

impl Translation<'_> {
    pub(super) fn resources(&mut self) -> Result<(), String> {
        if let Some(key) = self.keys.take("heartbeat")
            && self.may_set("amqp-heartbeat", &key)
        {
            let seconds: u16 = key.parse("0 to 65535 seconds")?;
            self.settings.amqp_heartbeat = Some(Duration(std::time::Duration::from_secs(seconds.into())));
        }
        if let Some(key) = self.keys.take("consumer_timeout")
            && self.may_set("amqp-consumer-timeout", &key)
        {
            let is_off = key.value == "undefined" || key.value == "infinity" || key.as_bool() == Some(false);
            let millis = match is_off {
                true => Ok(0),
                false => key.parse::<u128>("a number of milliseconds"),
            };
            match millis {
                Ok(millis) => {
                    let timeout = std::time::Duration::from_millis(millis.try_into().unwrap_or(u64::MAX));
                    self.settings.amqp_consumer_timeout = Some(Duration(timeout));
                }
                // RabbitMQ starts with any term here.
                Err(problem) => self.result.warnings.push(format!("{problem}, and is ignored")),
            }
        }
        let memory = self.keys.take("total_memory_available_override_value");
        let memory = memory.as_ref().map(bytes).transpose()?;
        if memory.is_some() && self.keys.get("vm_memory_high_watermark.relative").is_none() {
            let source = "total_memory_available_override_value";
            self.keys.set("vm_memory_high_watermark.relative", "0.6", source);
        }
        let memory = memory.or_else(quorate_node::memory_limit);
        if let Some(max) = self.limit("vm_memory_high_watermark", "memory-max", memory)? {
            if max < MEMORY_BYTES_MIN {
                let least = Size(MEMORY_BYTES_MIN);
                let warning = format!("vm_memory_high_watermark is raised to {least}, which a node needs");
                self.result.warnings.push(warning);
            }
            self.settings.memory_max = Some(Size(max.max(MEMORY_BYTES_MIN)));
        }
        if let Some(min) = self.limit("disk_free_limit", "disk-free-min", memory)? {
            self.settings.disk_free_min = Some(Size(min));
        }
        Ok(())
    }

    /// An absolute limit wins over one that is relative to the memory.
    fn limit(&mut self, prefix: &str, setting: &str, memory: Option<u64>) -> Result<Option<u64>, String> {
        let [absolute, relative] =
            ["absolute", "relative"].map(|name| self.keys.take(&format!("{prefix}.{name}")));
        let (limit, key) = match (absolute, relative) {
            (Some(key), _) => (bytes(&key)?, key),
            (None, Some(key)) => {
                let factor = key
                    .value
                    .parse()
                    .ok()
                    .filter(|it: &f64| it.is_finite() && *it >= 0.0);
                let factor = factor.ok_or_else(|| key.invalid("a number such as 0.6"))?;
                let memory = memory.ok_or_else(|| {
                    format!("{key}: the size of the memory is unknown; set {prefix}.absolute")
                })?;
                ((memory as f64 * factor) as u64, key)
            }
            (None, None) => return Ok(None),
        };
        Ok(self.may_set(setting, &key).then_some(limit))
    }
}

/// Unlike in Quorate's settings, a bare `M` is 1,000,000.
fn bytes(key: &Key) -> Result<u64, String> {
    let text = decimal(&key.value).unwrap_or_else(|| key.value.clone());
    let size: Result<Size, _> = format!("{}B", text.trim_end_matches(['b', 'B'])).parse();
    size.map(|size| size.0)
        .map_err(|_| key.invalid("a size such as 2GB"))
}
