import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import org.apache.kafka.common.errors.PolicyViolationException;
import org.apache.kafka.server.policy.AlterConfigPolicy;
import org.apache.kafka.server.policy.CreateTopicPolicy;

/** A broker's plugin that restricts the settings of topics. tests/support/managed_kafka.py describes the rules. */
public class TopicRules implements CreateTopicPolicy, AlterConfigPolicy {
    private Path file;

    public void configure(Map<String, ?> settings) {
        file = Path.of((String) settings.get("topic.rules.file"));
    }

    public void validate(CreateTopicPolicy.RequestMetadata topic) {
        if (topic.topic().startsWith("__")) return;
        for (List<String> rule : readRules()) {
            check(rule, topic.configs());
            if (rule.get(0).equals("replicas")) require(rule.contains(String.valueOf(topic.replicationFactor())), rule);
        }
    }

    public void validate(AlterConfigPolicy.RequestMetadata change) {
        // KRaft also calls this for a new topic, and the argument does not show that.
        if (StackWalker.getInstance().walk(frames -> frames.anyMatch(frame -> frame.getMethodName().equals("createTopics")))) return;
        for (List<String> rule : readRules()) {
            check(rule, change.configs());
            if (rule.get(0).equals("fixed")) require(!change.configs().containsKey(rule.get(1)), rule);
        }
    }

    public void close() {}

    private List<List<String>> readRules() {
        try {
            return Files.readAllLines(file).stream().map(line -> List.of(line.split(" "))).toList();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    private static void check(List<String> rule, Map<String, String> settings) {
        String value = settings.get(rule.get(1));
        switch (rule.get(0)) {
            case "only" -> require(rule.containsAll(settings.keySet()), rule);
            case "values" -> require(value == null || rule.contains(value), rule);
            case "min" -> require(value == null || parseLimit(value) >= parseLimit(rule.get(2)), rule);
            case "max" -> require(value == null || parseLimit(value) <= parseLimit(rule.get(2)), rule);
        }
    }

    private static long parseLimit(String value) {
        return value.equals("-1") ? Long.MAX_VALUE : Long.parseLong(value);
    }

    private static void require(boolean isMet, List<String> rule) {
        if (!isMet) throw new PolicyViolationException("violates the rule: " + String.join(" ", rule));
    }
}
