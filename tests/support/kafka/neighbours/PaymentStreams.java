import java.util.List;
import java.util.Properties;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.StreamsConfig;
import org.apache.kafka.streams.kstream.KStream;

/** The Kafka Streams application of test_kafka_neighbours.py. Arguments: bootstrap servers, prefix of the topics. */
public class PaymentStreams {
    public static void main(String[] arguments) {
        String prefix = arguments[1];
        Properties settings = new Properties();
        settings.put(StreamsConfig.BOOTSTRAP_SERVERS_CONFIG, arguments[0]);
        settings.put(StreamsConfig.APPLICATION_ID_CONFIG, prefix + "-streams");
        settings.put(StreamsConfig.PROCESSING_GUARANTEE_CONFIG, StreamsConfig.EXACTLY_ONCE_V2);
        settings.put(StreamsConfig.DEFAULT_KEY_SERDE_CLASS_CONFIG, Serdes.StringSerde.class);
        settings.put(StreamsConfig.DEFAULT_VALUE_SERDE_CLASS_CONFIG, Serdes.StringSerde.class);
        settings.put(StreamsConfig.STATE_DIR_CONFIG, "streams-state");

        StreamsBuilder builder = new StreamsBuilder();
        KStream<String, String> payments = builder.stream(prefix + "-payments");
        payments.flatMapValues(value -> List.of(value, value, value)).to(prefix + "-lines");
        KStream<String, String> totals = builder.stream(prefix + "-totals");
        totals.mapValues(value -> value.replace("\"total\"", "\"rank\"")).to(prefix + "-ranks");
        new KafkaStreams(builder.build(), settings).start();
    }
}
