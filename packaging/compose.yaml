# Runs a single node. Load the image with `docker load -i hulse-VERSION-ARCH.image.tar`, then run `docker compose up`.
services:
  hulse:
    image: hulse:latest
    ports:
      - "127.0.0.1:6650:6650"
      - "127.0.0.1:8080:8080"
    volumes:
      - data:/data
    stop_grace_period: 90s
volumes:
  data:
