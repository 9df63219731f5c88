import static java.nio.charset.StandardCharsets.UTF_8;

import com.rabbitmq.client.AMQP.BasicProperties;
import com.rabbitmq.client.Channel;
import com.rabbitmq.client.MessageProperties;
import java.io.IOException;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicBoolean;

/** Publishes the orders 0 to COUNT-1 in batches, and survives the loss of its node. */
public final class Publisher {
    private static final int BATCH_SIZE = 100;
    private static final int CONFIRM_TIMEOUT_MS = 30_000; // Longer than an election.

    private final UUID run = UUID.randomUUID(); // Keeps the dedup ids of different runs apart.
    private int confirmed; // The broker has every order below this number.

    public static void main(String[] arguments) throws Exception {
        if (arguments.length != 1 || !arguments[0].matches("\\d{1,9}")) {
            System.err.println("usage: java Publisher COUNT");
            System.exit(1);
        }
        int count = Integer.parseInt(arguments[0]);
        Publisher publisher = new Publisher();
        Nodes.withReconnection(channel -> publisher.publish(channel, count));
    }

    /** Starts at the first unconfirmed order, so after a failure it republishes the open batch. */
    private void publish(Channel channel, int count) throws IOException, TimeoutException, InterruptedException {
        channel.confirmSelect();
        AtomicBoolean returned = new AtomicBoolean();
        channel.addReturnListener(message -> returned.set(true));

        while (confirmed < count) {
            int end = Math.min(confirmed + BATCH_SIZE, count);
            for (int order = confirmed; order < end; order++) {
                send(channel, order);
            }
            if (!channel.waitForConfirms(CONFIRM_TIMEOUT_MS)) {
                throw new IOException("the broker refused a message");
            }
            // A message that reaches no queue is returned, and then confirmed.
            if (returned.get()) {
                throw new IOException("the queue was deleted");
            }
            confirmed = end;
            System.out.println("confirmed " + confirmed);
        }
    }

    private void send(Channel channel, int order) throws IOException {
        // An unconfirmed message may have arrived. Quorate drops a second one with the same id.
        BasicProperties properties = MessageProperties.MINIMAL_PERSISTENT_BASIC.builder()
                .headers(Map.of("x-dedup-id", run + "-" + order))
                .build();
        channel.basicPublish("", Nodes.QUEUE, /* mandatory */ true, properties, Integer.toString(order).getBytes(UTF_8));
    }
}
