import static java.nio.charset.StandardCharsets.UTF_8;

import com.rabbitmq.client.Channel;
import com.rabbitmq.client.DeliverCallback;
import java.io.IOException;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;

/** Processes orders, and survives the loss of its node. */
public final class Worker {
    private static final int PREFETCH = 20; // Leaves the rest of the queue to the other workers.

    public static void main(String[] arguments) throws Exception {
        Nodes.withReconnection(Worker::work);
    }

    /** Runs until the channel closes or the broker cancels the consumer. */
    private static void work(Channel channel) throws IOException, InterruptedException {
        DeliverCallback process = (consumerTag, delivery) -> {
            // Stands for real work, which must be idempotent: an order whose ack is lost is delivered again.
            System.out.println("processed " + new String(delivery.getBody(), UTF_8));
            // Ack last: if this worker dies earlier, another one gets the order.
            channel.basicAck(delivery.getEnvelope().getDeliveryTag(), /* multiple */ false);
        };
        BlockingQueue<IOException> failures = new LinkedBlockingQueue<>();
        channel.addShutdownListener(signal -> failures.add(new IOException(signal)));
        channel.basicQos(PREFETCH);
        channel.basicConsume(Nodes.QUEUE, /* autoAck */ false, process,
                consumerTag -> failures.add(new IOException("the broker cancelled the consumer")));
        System.out.println("waiting for orders");
        throw failures.take();
    }
}
