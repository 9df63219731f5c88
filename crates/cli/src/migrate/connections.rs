//! The connections over which a reader takes messages.

use anyhow::Result;
use futures_util::future::OptionFuture;

use super::channel::Channel;
use super::session::Session;
use super::source::Source;

pub(super) struct Connections {
    pub(super) channel: Channel,
    /// None until a round needs it.
    pub(super) session: Option<Session>,
}

impl Connections {
    /// The session of AMQP 1.0, which is opened if necessary.
    pub(super) async fn session(&mut self, source: &Source, vhost: &str) -> Result<&mut Session> {
        let session = match self.session.take().filter(|it| !it.is_stale()) {
            Some(session) => session,
            None => Session::new(source.open_amqp1(vhost).await?),
        };
        Ok(self.session.insert(session))
    }

    /// Awaits a future while both send heartbeats.
    pub(super) async fn with_keepalive<T>(&mut self, future: impl Future<Output = T>) -> T {
        let of_session = OptionFuture::from(self.session.as_mut().map(|it| it.connection.keep_alive()));
        tokio::select! {
            biased;
            output = future => output,
            never = self.channel.connection.keep_alive() => match never {},
            Some(never) = of_session => match never {},
        }
    }

    /// Returns the messages that they hold.
    pub(super) async fn close(self) {
        if let Some(session) = self.session {
            session.connection.close().await;
        }
        self.channel.connection.close().await;
    }
}
