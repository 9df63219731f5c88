//! RPCs that browse, get, operate on and redrive individual messages.

use quorate_node::broker::{Browse, DeadLetterGroup, Redrive};
use quorate_node::types::{MessageId, QueueId, QueueName, Rejection, Selector, VhostName};
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1;

use crate::{answer_size, convert, error};

type Answer<T> = Result<T, BrokerError>;

pub(crate) async fn browse(
    broker: Broker,
    vhost: VhostName,
    request: v1::BrowseRequest,
) -> Answer<v1::BrowseResponse> {
    let is_grouped = request.group_dead_letters;
    let expected = (request.queue_id != 0).then_some(QueueId(request.queue_id));
    let browse = convert::browse(&vhost, request, broker.wall_offset())?;
    let queue = browse.queue.clone();
    let mut page = match is_grouped {
        true => dead_letter_groups(&broker, browse).await?,
        false => messages(&broker, browse).await?,
    };
    // After the read, which has checked the permission and made the state current.
    page.queue_id = broker.check_queue_id(&queue, expected)?.0;
    Ok(page)
}

async fn messages(broker: &Broker, browse: Browse) -> Answer<v1::BrowseResponse> {
    let (read_index, page) = broker.browse(&browse).await?;
    let mut messages = page
        .messages
        .into_iter()
        .map(|message| convert::message_info(message, broker.wall_offset()))
        .collect();
    let cut = answer_size::truncate(&mut messages);
    Ok(v1::BrowseResponse {
        messages,
        next: cut.map(|first| first.position).or(page.next).unwrap_or_default(),
        read_index,
        skipped_shards: page.skipped.iter().map(|shard| shard.0.into()).collect(),
        ..v1::BrowseResponse::default()
    })
}

async fn dead_letter_groups(broker: &Broker, browse: Browse) -> Answer<v1::BrowseResponse> {
    let (read_index, page) = broker.dead_letter_groups(browse).await?;
    let group = |group: DeadLetterGroup| v1::DeadLetterGroup {
        origin_queue: group.origin.to_string(),
        reason: group.reason.name().to_owned(),
        error_pattern: group.pattern.as_str().to_owned(),
        common_error: group.common_error,
        count: group.count,
        latest_at_ms: broker.wall_offset().show(group.latest_at),
        examples: group.examples.iter().map(ToString::to_string).collect(),
    };
    Ok(v1::BrowseResponse {
        next: page.next.unwrap_or_default(),
        read_index,
        groups: page.groups.into_iter().map(group).collect(),
        skipped_shards: page.skipped.iter().map(|shard| shard.0.into()).collect(),
        ..v1::BrowseResponse::default()
    })
}

pub(crate) async fn get_message(
    broker: Broker,
    vhost: VhostName,
    request: v1::GetMessageRequest,
) -> Answer<v1::GetMessageResponse> {
    let queue = convert::queue_name(&vhost, &request.queue)?;
    let selector = convert::selector(request.message)?;
    let (read_index, seen) = broker
        .message(&queue, &selector, request.with_content, request.local)
        .await?;
    Ok(v1::GetMessageResponse {
        message: Some(convert::message_info(seen, broker.wall_offset())),
        read_index,
    })
}

pub(crate) async fn operate_messages(
    broker: Broker,
    vhost: VhostName,
    request: v1::OperateMessagesRequest,
) -> Answer<v1::OperateMessagesResponse> {
    let id = convert::request_id(request.request_id)?;
    let queue = convert::queue_name(&vhost, &request.queue)?;
    let messages = convert::selectors(request.messages)?;
    let operation = convert::operation(&vhost, request.operation)?;
    let named: Vec<_> = messages.iter().map(named_by_id).collect();
    let (position, results) = broker.operate(id, queue, messages, operation).await?;
    let results = named
        .into_iter()
        .zip(results)
        .map(|(named, result)| match result {
            Ok(message) => v1::OperateResult {
                message_id: message.to_string(),
                error: None,
            },
            Err(why) => refused(named, why),
        });
    Ok(v1::OperateMessagesResponse {
        commit: Some(convert::commit(position, broker.wall_offset())),
        results: answer_size::shorten(results.collect()),
    })
}

pub(crate) async fn redrive(
    broker: Broker,
    vhost: VhostName,
    request: v1::RedriveRequest,
) -> Answer<v1::RedriveResponse> {
    let id = convert::request_id(request.request_id)?;
    let mut wanted = request.filter.unwrap_or_default();
    if wanted.states().any(|state| state == v1::MessageState::Acked) {
        return Err(error::invalid(
            "states",
            "acked messages are not redriven; replay them",
        ));
    }
    let redrive = Redrive {
        queue: convert::queue_name(&vhost, &request.queue)?,
        headers: std::mem::take(&mut wanted.headers),
        filter: convert::filter(&vhost, wanted, broker.wall_offset())?,
        count_max: convert::batch_size(request.max_messages),
        to: convert::optional(&request.to, |name| convert::target_queue(&vhost, name))?,
        from: request.from,
        continues: convert::log_index(request.continues),
    };
    let redriven = broker.redrive(id, redrive).await?;
    Ok(v1::RedriveResponse {
        commit: redriven
            .position
            .map(|position| convert::commit(position, broker.wall_offset())),
        redriven: redriven.count,
        refused: refusals(redriven.refused),
        next: redriven.next.unwrap_or_default(),
        redrive: redriven.redrive.unwrap_or_default(),
        queues: redriven.queues.iter().map(QueueName::to_string).collect(),
    })
}

pub(crate) async fn undo_redrive(
    broker: Broker,
    vhost: VhostName,
    request: v1::UndoRedriveRequest,
) -> Answer<v1::UndoRedriveResponse> {
    let id = convert::request_id(request.request_id)?;
    let queue = convert::queue_name(&vhost, &request.queue)?;
    if request.redrive == 0 {
        return Err(error::invalid("redrive", "must name a redrive, not 0"));
    }
    let undone = broker
        .undo_redrive(id, queue, request.redrive, request.from)
        .await?;
    Ok(v1::UndoRedriveResponse {
        commit: undone
            .position
            .map(|position| convert::commit(position, broker.wall_offset())),
        undone: undone.count,
        refused: refusals(undone.refused),
        next: undone.next.unwrap_or_default(),
    })
}

fn named_by_id(selector: &Selector) -> Option<MessageId> {
    match selector {
        Selector::Message(id) => Some(*id),
        Selector::Copy(copy) => Some(copy.message),
        Selector::DedupId(_) => None,
    }
}

fn refusals(all: Vec<(Option<MessageId>, Rejection)>) -> Vec<v1::OperateResult> {
    answer_size::shorten(
        all.into_iter()
            .map(|(message, why)| refused(message, why))
            .collect(),
    )
}

/// Without an id if it is not known.
fn refused(message: Option<MessageId>, why: Rejection) -> v1::OperateResult {
    v1::OperateResult {
        message_id: message.map_or_else(String::new, |id| id.to_string()),
        error: Some(error::rejection(why)),
    }
}
