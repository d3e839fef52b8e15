pluginManagement.repositories {
    google()
    gradlePluginPortal()
}

dependencyResolutionManagement.repositories {
    google()
    mavenCentral()
}

rootProject.name = "roost-sdk"
