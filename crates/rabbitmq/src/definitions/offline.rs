//! Plans an import and exports the result, without a cluster. The fuzzer checks both this way.

use quorate_node::types::{VhostInfo, VhostName};

use super::export::{Exported, write};
use super::format::File;
use super::plan::Planner;

/// The export of a new cluster that has imported a file, and the reasons why definitions were skipped. It applies the
/// checks of a dry run, which are fewer than a cluster's.
///
/// # Errors
///
/// If the file is malformed.
pub fn reexport(json: &str) -> Result<(Exported, Vec<String>), String> {
    let (file, mut planner, mut planned) = (File::parse(json)?, Planner::default(), Vec::new());
    planner.old_source = super::differences::old_source(&file);
    planner
        .topology
        .vhosts
        .insert(VhostName::default(), VhostInfo::default());
    planned.extend(file.vhosts.iter().map(|it| planner.vhost(it)));
    planned.extend(file.quorate_placements.iter().map(|it| planner.placement(it)));
    planned.extend(file.policies.iter().map(|it| planner.policy(it)));
    planned.extend(file.exchanges.iter().map(|it| planner.exchange(it)));
    for vhost in Vec::from_iter(planner.topology.vhosts.keys().cloned()) {
        planner.standard_exchanges(Some(vhost.as_str()));
    }
    planned.extend(file.queues.iter().map(|it| planner.queue(it)));
    planned.extend(file.bindings.iter().map(|it| planner.binding(it)));
    planned.extend(file.parameters.iter().map(|it| planner.parameter(it)));
    planned.extend(file.users.iter().map(|it| planner.user(it, None)));
    planned.extend(file.users.iter().map(|it| planner.user_limits(it)));
    planned.extend(
        file.topic_permissions
            .iter()
            .map(|it| planner.topic_permission(it)),
    );
    planned.extend(file.permissions.iter().map(|it| planner.permission(it)));
    let skipped = planned.into_iter().filter_map(|step| Some(step.err()?.0));
    Ok((write(planner.topology, Vec::new()), skipped.collect()))
}
