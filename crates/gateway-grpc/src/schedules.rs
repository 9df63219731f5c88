//! The calls for schedules.

use quorate_node::types::VhostName;
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1;

use crate::answer_size;
use crate::convert::{self, schedule_info, schedule_name};

type Answer<T> = Result<T, BrokerError>;

pub(crate) async fn set_schedule(
    broker: Broker,
    vhost: VhostName,
    request: v1::SetScheduleRequest,
) -> Answer<v1::SetScheduleResponse> {
    let id = convert::request_id(request.request_id)?;
    let mut schedule = request.schedule.unwrap_or_default();
    if schedule.mandatory.is_none() && !request.replace {
        // A field that is not given is no conflict.
        schedule.mandatory = broker.is_schedule_mandatory(&schedule_name(&vhost, &schedule.name)?);
    }
    let new = convert::new_schedule(&broker, &vhost, schedule)?;
    let (position, (created, view)) = broker.set_schedule(id, new, request.replace).await?;
    Ok(v1::SetScheduleResponse {
        commit: Some(convert::commit(position, broker.wall_offset())),
        created,
        schedule: view.map(schedule_info),
    })
}

pub(crate) async fn delete_schedule(
    broker: Broker,
    vhost: VhostName,
    request: v1::DeleteScheduleRequest,
) -> Answer<v1::DeleteScheduleResponse> {
    let id = convert::request_id(request.request_id)?;
    let name = schedule_name(&vhost, &request.name)?;
    let (position, ()) = broker.delete_schedule(id, &name).await?;
    let commit = Some(convert::commit(position, broker.wall_offset()));
    Ok(v1::DeleteScheduleResponse { commit })
}

pub(crate) async fn pause_schedule(
    broker: Broker,
    vhost: VhostName,
    request: v1::PauseScheduleRequest,
) -> Answer<v1::PauseScheduleResponse> {
    let id = convert::request_id(request.request_id)?;
    let name = schedule_name(&vhost, &request.name)?;
    let (position, view) = broker.pause_schedule(id, &name, request.paused).await?;
    Ok(v1::PauseScheduleResponse {
        commit: Some(convert::commit(position, broker.wall_offset())),
        schedule: view.map(schedule_info),
    })
}

pub(crate) async fn run_schedule(
    broker: Broker,
    vhost: VhostName,
    request: v1::RunScheduleRequest,
) -> Answer<v1::RunScheduleResponse> {
    let id = convert::request_id(request.request_id)?;
    let name = schedule_name(&vhost, &request.name)?;
    let (position, occurrence) = broker.run_schedule(id, &name).await?;
    Ok(v1::RunScheduleResponse {
        commit: Some(convert::commit(position, broker.wall_offset())),
        occurrence: Some(convert::occurrence(occurrence, None)),
    })
}

pub(crate) async fn get_schedule(
    broker: Broker,
    vhost: VhostName,
    request: v1::GetScheduleRequest,
) -> Answer<v1::GetScheduleResponse> {
    let (read_index, view) = broker.schedule(&schedule_name(&vhost, &request.name)?).await?;
    let schedule = Some(schedule_info(view));
    Ok(v1::GetScheduleResponse { schedule, read_index })
}

pub(crate) async fn list_schedules(
    broker: Broker,
    vhost: VhostName,
    request: v1::ListSchedulesRequest,
) -> Answer<v1::ListSchedulesResponse> {
    let size = convert::page_size(request.page_size)?;
    let after = convert::optional(&request.after, |name| schedule_name(&vhost, name))?;
    // Fetching one extra item shows whether there is a next page.
    let (read_index, views) = broker.schedules(&vhost, after.as_ref(), size + 1).await?;
    let more = views.len() > size;
    let mut schedules: Vec<_> = views.into_iter().take(size).map(schedule_info).collect();
    let more = answer_size::truncate(&mut schedules).is_some() || more;
    let last = schedules
        .last()
        .filter(|_| more)
        .and_then(|info| info.schedule.as_ref());
    Ok(v1::ListSchedulesResponse {
        next: last.map_or_else(String::new, |schedule| schedule.name.clone()),
        schedules,
        read_index,
    })
}
