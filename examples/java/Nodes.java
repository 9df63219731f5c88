import com.rabbitmq.client.Channel;
import com.rabbitmq.client.Connection;
import com.rabbitmq.client.ConnectionFactory;
import com.rabbitmq.client.ShutdownSignalException;
import java.io.IOException;
import java.util.concurrent.TimeoutException;

/** Connects to the nodes of AMQP_URL in turn. */
final class Nodes {
    static final String QUEUE = "orders";

    private static final String DEFAULT_URLS = "amqp://localhost:5672;amqp://localhost:5673;amqp://localhost:5674";
    private static final int HEARTBEAT_S = 10; // Detects a silent node.
    private static final int TIMEOUT_MS = 10_000;
    private static final int RETRY_DELAY_MS = 1_000;

    interface ChannelUser {
        void use(Channel channel) throws IOException, TimeoutException, InterruptedException;
    }

    /** Calls the user with a channel to one node after the other, until it returns normally. */
    static void withReconnection(ChannelUser user) throws Exception {
        String[] urls = System.getenv().getOrDefault("AMQP_URL", DEFAULT_URLS).split(";");
        for (int node = 0; ; node = (node + 1) % urls.length) {
            try {
                withChannel(urls[node], user);
                return;
            } catch (IOException | TimeoutException | ShutdownSignalException error) {
                System.err.println("node " + node + " failed: " + (error.getCause() == null ? error : error.getCause()));
                Thread.sleep(RETRY_DELAY_MS);
            }
        }
    }

    private static void withChannel(String url, ChannelUser user) throws Exception {
        ConnectionFactory factory = new ConnectionFactory();
        factory.setUri(url);
        factory.setRequestedHeartbeat(HEARTBEAT_S);
        factory.setConnectionTimeout(TIMEOUT_MS);
        // The client's own recovery does not republish unconfirmed messages.
        factory.setAutomaticRecoveryEnabled(false);
        Connection connection = factory.newConnection();
        try {
            Channel channel = connection.createChannel();
            channel.queueDeclare(QUEUE, /* durable */ true, /* exclusive */ false, /* autoDelete */ false, null);
            user.use(channel);
        } finally {
            // Unlike close, this does not throw if the connection is already broken.
            connection.abort(TIMEOUT_MS);
        }
    }
}
