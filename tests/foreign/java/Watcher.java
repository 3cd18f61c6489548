import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.KeyValue;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.watch.WatchEvent;
import java.nio.charset.StandardCharsets;

/** Prints the events of a watch with jetcd, as ../watches.rs describes. */
public final class Watcher {
    public static void main(String[] arguments) throws InterruptedException {
        Client client = Client.builder().endpoints("http://127.0.0.1:" + System.getenv("KVD_PORT")).build();
        long revision = Long.parseLong(System.getenv("KVD_REVISION"));
        WatchOption options = WatchOption.builder().isPrefix(true).withPrevKV(true).withRevision(revision).build();
        client.getWatchClient().watch(ByteSequence.from("w/", StandardCharsets.UTF_8), options, response -> {
            for (WatchEvent event : response.getEvents()) {
                KeyValue kv = event.getKeyValue();
                System.out.println(event.getEventType() + "," + kv.getModRevision() + "," + kv.getKey() + ","
                    + kv.getValue() + "," + event.getPrevKV().getValue());
            }
        }, error -> {
            error.printStackTrace();
            System.exit(1);
        });
        Thread.sleep(Long.MAX_VALUE);
    }
}
