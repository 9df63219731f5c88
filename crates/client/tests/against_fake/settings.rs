//! Queue settings by name.

use quorate_client::{QUEUE_SETTINGS, QueueSettings, SettingValue};

#[test]
fn a_value_that_does_not_fit_is_refused() {
    let setting = QUEUE_SETTINGS
        .iter()
        .find(|setting| setting.name == "max_deliveries")
        .unwrap();
    let mut values = QueueSettings::default();
    assert!(values.set(setting, SettingValue::Number(1 << 32)).is_err());
    assert!(values.set(setting, SettingValue::Flag(true)).is_err());
    values.set(setting, SettingValue::Number(7)).unwrap();
    assert_eq!(values.max_deliveries, Some(7));
}
