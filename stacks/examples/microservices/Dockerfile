# For users with an image builder. The script `build` creates the same image from Debian packages alone.
FROM debian:bookworm-slim
RUN apt-get update \
 && apt-get install -y --no-install-recommends python3-minimal libpython3-stdlib python3-aiosmtpd \
 && rm -rf /var/lib/apt/lists/*
ARG APP_VERSION=1.0
ENV APP_VERSION=$APP_VERSION PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1
WORKDIR /srv
COPY app app
EXPOSE 8080
CMD ["python3", "-m", "app.portal"]
