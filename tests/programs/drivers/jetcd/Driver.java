import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.ClientBuilder;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.support.Observers;
import java.nio.charset.StandardCharsets;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** The driver of jetcd. The library also reports the errors of a watch or a lease from which it recovers. */
public final class Driver {
  private static final String PREFIX = System.getenv("PREFIX");

  private Driver() {}

  public static void main(String[] arguments) throws ExecutionException, InterruptedException {
    ClientBuilder builder = Client.builder().endpoints("http://" + System.getenv("ENDPOINTS"));
    if (!System.getenv("LOGIN").isEmpty()) {
      builder.user(bytes(System.getenv("LOGIN"))).password(bytes(System.getenv("PASSWORD")));
    }
    Client client = builder.build();
    watch(client);
    keepLease(client);
    lock(client);
    while (true) {
      try {
        client.getKVClient().put(bytes(PREFIX + "written"), bytes("")).get(2, TimeUnit.SECONDS);
      } catch (ExecutionException | TimeoutException error) {
        report("error", error);
      }
      Thread.sleep(1000);
    }
  }

  private static void watch(Client client) {
    Watch.Listener listener = Watch.listener(
        response -> response.getEvents().forEach(event -> report("event", event.getKeyValue().getValue())),
        error -> report("error", error),
        () -> report("ended watch", "completed"));
    client.getWatchClient().watch(bytes(System.getenv("EVENTS")), listener);
  }

  private static void keepLease(Client client) throws ExecutionException, InterruptedException {
    long lease = client.getLeaseClient().grant(30).get().getID();
    client.getKVClient().put(bytes(PREFIX + "leases/0"), bytes(""), PutOption.builder().withLeaseId(lease).build()).get();
    client.getLeaseClient().keepAlive(lease, Observers.<LeaseKeepAliveResponse>builder()
        .onNext(response -> report("renewed", 0))
        .onError(error -> report("error", error))
        .onCompleted(() -> report("ended lease", "completed"))
        .build());
  }

  private static void lock(Client client) throws ExecutionException, InterruptedException {
    long lease = client.getLeaseClient().grant(600).get().getID();
    client.getLockClient().lock(bytes(PREFIX + "lock"), lease).whenComplete((response, error) -> {
      if (error == null) {
        report("locked", response.getKey());
      } else {
        report("ended lock", error);
      }
    });
  }

  private static ByteSequence bytes(String text) {
    return ByteSequence.from(text, StandardCharsets.UTF_8);
  }

  private static void report(String kind, Object detail) {
    System.out.print("report: " + kind + " " + String.valueOf(detail).replace('\n', ' ') + "\n");
  }
}
