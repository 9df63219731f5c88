//! Findings, rates, history and cluster events.

use quorate_node::monitoring::{self, Range, Sample};
use quorate_node::types::{QueueName, QueueView, VhostName, WallOffset};
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1;
use tonic::Request;

use crate::error::invalid;
use crate::service::{Answer, Handler as _};
use crate::{answer_size, convert};

pub(crate) async fn list_findings(
    broker: Broker,
    _: v1::ListFindingsRequest,
) -> Result<v1::ListFindingsResponse, BrokerError> {
    let findings = monitoring::findings(&broker)
        .await?
        .into_iter()
        .map(|finding| v1::Finding {
            vhost: finding.queue.vhost().to_owned(),
            queue: finding.queue.as_str().to_owned(),
            kind: finding.kind.name().to_owned(),
            messages: finding.messages,
            problem: finding.problem(),
            repair: finding.kind.repair().to_owned(),
            ..v1::Finding::default()
        });
    let losses = monitoring::losses(&broker)?.into_iter().map(|loss| v1::Finding {
        queue: String::new(),
        exchange: loss.exchange().unwrap_or_default().to_owned(),
        schedule: loss.schedule().unwrap_or_default().to_owned(),
        kind: loss.kind.name().to_owned(),
        messages: loss.messages,
        repair: loss.repair().to_owned(),
        problem: loss.problem,
        vhost: loss.vhost,
    });
    let mut findings = losses.chain(findings).collect();
    let omitted = answer_size::split_off(&mut findings).len() as u64;
    Ok(v1::ListFindingsResponse { findings, omitted })
}

pub(crate) async fn list_queue_activity(
    broker: Broker,
    vhost: VhostName,
    request: v1::ListQueueActivityRequest,
) -> Result<v1::ListQueueActivityResponse, BrokerError> {
    let mut response = v1::ListQueueActivityResponse::default();
    let mut add = |queue: QueueView| {
        let activity = convert::queue_activity(&queue, &broker.rates(&queue), broker.wall_offset());
        if queue.name.vhost() == vhost.as_str() && activity != v1::QueueActivity::default() {
            response.queues.insert(queue.name.as_str().to_owned(), activity);
        }
    };
    match request.queue {
        Some(name) => add(broker
            .queue_on_any_node(&convert::queue_name(&vhost, &name)?)
            .await?),
        None if request.page_size == 0 => broker.visit_queues(add).await?,
        None => {
            let size = convert::page_size(request.page_size)?;
            let after = convert::optional(&request.after, |name| convert::queue_name(&vhost, name))?;
            let (_, page) = broker.queues(&vhost, after.as_ref(), size).await?;
            let next = page.get(size - 1).map(|last| last.name.as_str().to_owned());
            page.into_iter().for_each(add);
            response.next = next.unwrap_or_default();
        }
    }
    Ok(response)
}

/// Only the history of one queue is in a vhost.
pub(crate) async fn get_history(request: Request<v1::GetHistoryRequest>) -> Answer<v1::GetHistoryResponse> {
    let v1::GetHistoryRequest { queue, range } = request.get_ref().clone();
    let Some(queue) = queue else {
        return (|broker, _| history(broker, None, range)).answer(request).await;
    };
    let of_queue = |broker, vhost, _| async move {
        history(broker, Some(convert::queue_name(&vhost, &queue)?), range).await
    };
    of_queue.answer(request).await
}

async fn history(
    broker: Broker,
    queue: Option<QueueName>,
    range: i32,
) -> Result<v1::GetHistoryResponse, BrokerError> {
    let range = match v1::HistoryRange::try_from(range) {
        Ok(v1::HistoryRange::Unspecified | v1::HistoryRange::TenMinutes) => Range::TenMinutes,
        Ok(v1::HistoryRange::Hour) => Range::Hour,
        Ok(v1::HistoryRange::Day) => Range::Day,
        Err(_) => return Err(invalid("range", "must be ten minutes, an hour or a day")),
    };
    let samples = monitoring::history(&broker, queue.as_ref(), range).await?;
    Ok(v1::GetHistoryResponse {
        step_ms: range.step().as_millis() as u64,
        samples: samples
            .iter()
            .map(|it| sample(it, broker.wall_offset()))
            .collect(),
    })
}

fn sample(sample: &Sample, offset: WallOffset) -> v1::HistorySample {
    let [
        in_per_second,
        out_per_second,
        acked_per_second,
        redelivered_per_second,
    ] = sample.rates;
    let [ready, delayed, leased, dead] = sample.depths;
    v1::HistorySample {
        at_ms: offset.show(sample.at),
        in_per_second,
        out_per_second,
        acked_per_second,
        redelivered_per_second,
        ready,
        delayed,
        leased,
        dead,
        unroutable_per_second: sample.unroutable,
    }
}

pub(crate) async fn list_events(
    broker: Broker,
    _: v1::ListEventsRequest,
) -> Result<v1::ListEventsResponse, BrokerError> {
    let events = broker.events()?.into_iter().map(|event| v1::ClusterEvent {
        at_ms: event.at.0,
        kind: event.kind.name().to_owned(),
        message: event.message,
    });
    Ok(v1::ListEventsResponse {
        events: events.collect(),
    })
}
