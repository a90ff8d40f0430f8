//! Updates: which fields may change, and how they are merged.

use pulsar_proto::TopicName;

use crate::config::given;
use crate::{FunctionConfig, HIDDEN, Invalid, Resources};

impl FunctionConfig {
    /// Returns this configuration, which [`FunctionConfig::from_details`] made, with the fields that `new` gives.
    ///
    /// # Errors
    /// `new` changes a field that is fixed.
    pub fn updated(&self, new: &FunctionConfig) -> Result<FunctionConfig, Invalid> {
        fn differs<T: PartialEq>(old: &Option<T>, new: &Option<T>) -> bool {
            new.is_some() && new != old
        }
        let text_differs = |old, new| differs(&given(old), &given(new));
        let runtime = new.package().map(|(runtime, _)| runtime).or(new.runtime);
        let fixed = [
            (text_differs(&self.tenant, &new.tenant), "Tenants differ"),
            (text_differs(&self.namespace, &new.namespace), "Namespaces differ"),
            (text_differs(&self.name, &new.name), "Function Names differ"),
            (text_differs(&self.output_serde_class_name, &new.output_serde_class_name), "Output Serde mismatch"),
            (text_differs(&self.output_schema_type, &new.output_schema_type), "Output Schema mismatch"),
            (text_differs(&self.sub_name, &new.sub_name), "Subscription Name cannot be altered"),
            (
                differs(&self.processing_guarantees, &new.processing_guarantees),
                "Processing Guarantees cannot be altered",
            ),
            (differs(&self.retain_ordering, &new.retain_ordering), "Retain Ordering cannot be altered"),
            (differs(&self.retain_key_ordering, &new.retain_key_ordering), "Retain Key Ordering cannot be altered"),
            (differs(&self.runtime, &runtime), "Runtime cannot be altered"),
            (differs(&self.auto_ack, &new.auto_ack), "AutoAck cannot be altered"),
        ];
        if let Some((_, reason)) = fixed.iter().find(|(is_changed, _)| *is_changed) {
            return Invalid::because(*reason);
        }
        let mut merged = self.clone();
        merged.update_inputs(new)?;
        macro_rules! replace {
            ($($field:ident)*) => {$(merged.$field = new.$field.clone().or(merged.$field);)*};
        }
        macro_rules! replace_text {
            ($($field:ident)*) => {$(merged.$field = given(&new.$field).map(str::to_owned).or(merged.$field);)*};
        }
        // `subscriptionPosition` is left out: Pulsar's tools always send it, and the subscription exists by now.
        replace!(user_config secrets max_message_retries parallelism window_config timeout_ms cleanup_subscription);
        replace!(producer_config custom_schema_outputs forward_source_message_property skip_to_latest);
        replace!(expose_pulsar_admin_client_enabled);
        replace_text!(class_name jar output log_topic dead_letter_topic runtime_flags custom_runtime_options);
        replace_text!(batch_builder input_type_class_name output_type_class_name);
        if let (Some(old), Some(new)) = (&self.resources, &new.resources) {
            let (cpu, ram, disk) = (new.cpu.or(old.cpu), new.ram.or(old.ram), new.disk.or(old.disk));
            merged.resources = Some(Resources { cpu, ram, disk });
        }
        // The output of `get` can be edited and sent back.
        for (name, value) in merged.secrets.iter_mut().flatten().filter(|(_, value)| **value == HIDDEN) {
            let stored = self.secrets.as_ref().and_then(|secrets| secrets.get(name));
            *value = stored.cloned().ok_or_else(|| Invalid(format!("The secret {name} has no value")))?;
        }
        Ok(merged)
    }

    fn update_inputs(&mut self, new: &FunctionConfig) -> Result<(), Invalid> {
        for (topic, input) in new.merged_inputs()? {
            let full = TopicName::parse(&topic).ok();
            let mut stored = self.input_specs.iter_mut().flatten();
            let Some((_, old)) = stored.find(|(old, _)| full.is_some() && TopicName::parse(old).ok() == full) else {
                return Invalid::because("Input Topics cannot be altered");
            };
            if old.regex_pattern != input.regex_pattern {
                return Invalid::because(format!("isRegexPattern for input topic {topic} cannot be altered"));
            }
            *old = input;
        }
        Ok(())
    }
}
