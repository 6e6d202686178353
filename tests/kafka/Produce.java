// Sends ten lines with each codec of the Java client, which frames Snappy in its own way.
// Usage: kafka-java Produce.java ADDRESS TOPIC

import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

public class Produce {
    public static void main(String[] arguments) {
        var text = new StringSerializer();
        for (var codec : List.of("gzip", "snappy", "lz4", "zstd")) {
            Map<String, Object> settings = Map.of(
                    "bootstrap.servers", arguments[0], "compression.type", codec, "linger.ms", 5000);
            try (var producer = new KafkaProducer<>(settings, text, text)) {
                for (int n = 0; n < 10; n++) {
                    producer.send(new ProducerRecord<>(arguments[1], "m,codec=java-" + codec + " n=" + n));
                }
            }
        }
    }
}
