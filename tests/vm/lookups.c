/* Resolves the names in its arguments for ever, and prints each result. */
#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>
#include <unistd.h>

int main(int count, char **names) {
    for (int turn = 0;; turn++) {
        const char *name = names[1 + turn % (count - 1)];
        struct addrinfo hints = {.ai_family = AF_INET}, *found;
        int error = getaddrinfo(name, NULL, &hints, &found);
        printf("%s %s\n", name, error ? gai_strerror(error) : inet_ntoa(((struct sockaddr_in *)found->ai_addr)->sin_addr));
        fflush(stdout);
        if (!error)
            freeaddrinfo(found);
        usleep(100000);
    }
}
