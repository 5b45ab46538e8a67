import java.util.List;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.security.core.Authentication;
import org.springframework.security.core.GrantedAuthority;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.RestController;

/** An API with Spring Security's defaults. It returns the authorities of its caller. */
@EnableAutoConfiguration
@RestController
public class ResourceServer {
    @GetMapping("/authorities")
    List<String> authorities(Authentication caller) {
        return caller.getAuthorities().stream().map(GrantedAuthority::getAuthority).sorted().toList();
    }

    public static void main(String[] arguments) {
        SpringApplication.run(ResourceServer.class, arguments);
    }
}
